"""A client of the studio's routes that is signed in as its owner."""

import time

from starlette.testclient import TestClient

from fairlead.apps.studio.app import create_app


class Owner:
    def __init__(self, folder):
        self.client = TestClient(create_app(folder, "secret", ()))
        self.client.get("/?token=secret")

    def get(self, route, **query):
        return self.client.get(f"/api/{route}", params=query).json()

    def post(self, route, **body):
        reply = self.client.post(f"/api/{route}", json=body).json()
        self.wait()
        return reply

    def wait(self):
        while any(task["is_busy"] for task in self.get("tasks")):
            time.sleep(0.01)

    def prefer(self, task, word):
        while item := self.post("next", task=task, person="me"):
            choice = next(index for index, answer in enumerate(item["answers"]) if word in answer["text"])
            self.post("vote", task=task, person="me", item=item["id"], order=item["order"], choice=choice)
