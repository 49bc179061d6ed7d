"""A loopback server with the routes of `vllm serve` that Fairlead uses. It computes with transformers and peft."""

import copy
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

LOADING = threading.Lock()  # transformers changes global state while it loads a model.


class FakeVllm(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, folder, *, lora=True, dev_mode=True, processed=True):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.folder, self.processed = f"http://127.0.0.1:{self.server_port}", folder, processed
        self.routes = {"/v1/models": self.list_models, "/v1/completions": self.complete}
        if lora:
            self.routes |= {"/v1/load_lora_adapter": self.load_adapter, "/v1/unload_lora_adapter": self.unload_adapter}
        if dev_mode:
            self.routes |= {"/weight_info": self.read_version, "/update_weight_version": self.set_version}
            self.routes |= {"/collective_rpc": self.reload}
        self.lock, self.num_samples, self.before_sample = threading.Lock(), 0, lambda: None
        self.has_metrics = True
        self.count_tokens = lambda: self.num_samples
        self.restart()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def restart(self):
        self.reload({"kwargs": {"weights_path": self.folder}})
        self.adapters, self.version = {}, "default"

    def stop(self):
        self.shutdown()
        self.server_close()

    def list_models(self, _):
        return {"data": [{"id": name} for name in ("base", *self.adapters)]}

    def load_adapter(self, body):
        with LOADING:
            self.adapters[body["lora_name"]] = PeftModel.from_pretrained(copy.deepcopy(self.model), body["lora_path"])

    def unload_adapter(self, body):
        del self.adapters[body["lora_name"]]

    def read_version(self, _):
        return {"weight_version": self.version}

    def set_version(self, body):
        self.version = body["new_version"]

    def reload(self, body):
        with LOADING:
            self.model = AutoModelForCausalLM.from_pretrained(body["kwargs"]["weights_path"])

    @torch.no_grad()
    def complete(self, body):
        assert len(body.get("stop", ())) <= 4
        if "prompt_logprobs" not in body:
            self.num_samples += 1
            self.before_sample()
        model = self.adapters[body["model"]] if body["model"] else self.model
        generator, prompt = torch.Generator().manual_seed(body.get("seed", 0)), body["prompt"]
        ids, logprobs, candidates = [], [], []
        while len(ids) < body["max_tokens"] and not (ids and ids[-1] in body["stop_token_ids"]):
            raw = model(torch.tensor([prompt + ids])).logits[0].log_softmax(-1)
            logits = raw[-1] / body["temperature"]
            logits[logits < logits.topk(body["top_k"] or len(logits)).values[-1]] = -torch.inf
            ids.append(int(torch.multinomial(logits.softmax(0), 1, generator=generator)))
            reported = logits.log_softmax(0) if self.processed else raw[-1]
            logprobs.append(float(reported[ids[-1]]))
            candidates.append(
                {f"token_id:{i}": float(reported[i]) for i in reported.topk(body["logprobs"])[1].tolist()}
            )
        of_prompt = [{str(token): {"logprob": float(raw[i, token])}} for i, token in enumerate(prompt[1:])]
        reason = "length" if len(ids) == body["max_tokens"] else "stop"
        choice = {"token_ids": ids, "finish_reason": reason, "prompt_logprobs": [None, *of_prompt]}
        return {"choices": [choice | {"logprobs": {"token_logprobs": logprobs, "top_logprobs": candidates}}]}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/metrics" and self.server.has_metrics:  # vLLM answers while its engine is busy.
            return self.send(f'vllm:generation_tokens_total{{engine="0"}} {self.server.count_tokens()}\n'.encode())
        is_get = self.path in ("/v1/models", "/weight_info")
        self.answer(None) if is_get or self.path not in self.server.routes else self.send_error(405)

    def do_POST(self):
        self.answer(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    def answer(self, body):
        try:
            with self.server.lock:
                reply = json.dumps(self.server.routes[self.path](body)).encode()
        except KeyError:
            return self.send_error(404)
        self.send(reply)

    def send(self, reply):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(reply)

    def log_message(self, *_):
        pass
