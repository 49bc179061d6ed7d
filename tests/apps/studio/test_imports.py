"""Importing a file into a task accounts for every row and every column."""

import shutil

import pytest
from tests.apps.studio.owner import Owner
from tests.images.tiny import draw

from fairlead.apps.studio.labels import Labels
from fairlead.data.reading.records import load_records
from fairlead.data.sources.labels import FILE
from fairlead.images.markers import list_digests
from fairlead.images.store import get_image_path, open_image
from fairlead.types import Preference


@pytest.fixture
def owner(tmp_path):
    return Owner(tmp_path / "runs")


def upload(owner, text, name="my pairs, v2.csv"):
    return owner.client.post("/api/upload", params={"name": name}, content=text.encode()).json()["file"]


def list_texts(tmp_path):
    comparisons = Labels(tmp_path / "runs" / FILE).read_comparisons("tea").values()
    return [(prompt, [answer["text"] for answer in answers]) for prompt, answers in comparisons]


@pytest.mark.parametrize("columns", ["response_a,response_b", "chosen,rejected", "Answer 1,Answer 2"])
def test_blank_duplicate_and_equal_rows_are_counted(owner, columns):
    file = upload(
        owner, f"prompt,{columns}\nTea?,Assam.,Bancha.\nTea?,Bancha.,Assam.\nMilk?,Oat.,\nCup?,Red.,Red.\n,A.,B.\n"
    )
    checked = owner.post("task/check", file=file)["account"]
    assert owner.get("tasks") == [] and owner.post("tasks", name="tea", file=file)["account"] == checked
    assert checked[0] == "Rows read: 5. New comparisons: 1."
    assert [line[:11] for line in checked[1:-1]] == ["Left out 1:"] * 4, checked


@pytest.mark.parametrize("columns", ["response_a,response_b,response_c", "output1,output2,output3"])
def test_a_third_response_is_compared_too(owner, tmp_path, columns):
    file = upload(owner, f"id,prompt,{columns}\n1,Tea?,A.,B.,C.\n2,Milk?,D.,,E.\n3,Cup?,F.,F.,G.\n")
    assert owner.post("tasks", name="tea", file=file)["account"][-1].endswith("not used: id")
    assert list_texts(tmp_path) == [("Tea?", ["A.", "B.", "C."]), ("Milk?", ["D.", "E."]), ("Cup?", ["F.", "G."])]


@pytest.mark.parametrize(("one", "two"), [("chosen", "rejected"), ("response_a", "response_b")])
def test_a_column_that_may_matter_must_be_used_or_ignored(owner, tmp_path, one, two):
    file = upload(
        owner, f"prompt,{one},{two},third\nTea?,A.,B.,It is the green one.\nMilk?,C.,D.,It is the cold one.\n"
    )
    assert owner.post("tasks", name="tea", file=file)["error"].startswith(
        "my pairs, v2.csv: the model does not see the column third"
    )
    assert owner.post("task/check", file=file, roles={"third": "ignore"})["account"][-1].endswith("ignored: third")
    owner.post("tasks", name="tea", file=file, roles=dict.fromkeys([one, two, "third"], "alternative"))
    assert list_texts(tmp_path)[0] == ("Tea?", ["A.", "B.", "It is the green one."])


def test_columns_with_other_names_are_shown_and_can_be_chosen(owner, tmp_path):
    file = upload(owner, "Frage,links,rechts\nTea?,A.,B.\n")
    assert (
        owner.post("file", file=file).items()
        >= {"columns": ["Frage", "links", "rechts"], "rows": [["Tea?", "A.", "B."]]}.items()
    )
    assert (
        "are both chosen"
        in owner.post("tasks", name="tea", file=file, roles={"Frage": "prompt", "links": "prompt"})["error"]
    )
    roles = {"Frage": "prompt", "links": "alternative", "rechts": "alternative"}
    account = owner.post("tasks", name="tea", file=file, roles=roles)["account"]
    assert account[-1] == "columns: Frage (prompt), links (response), rechts (response)"
    assert list_texts(tmp_path) == [("Tea?", ["A.", "B."])]


def test_a_prompt_with_one_sample_is_counted(owner):
    account = owner.post("tasks", name="tea", file=upload(owner, "prompt,response\nTea?,A.\nTea?,B.\nMilk?,C.\n"))[
        "account"
    ]
    assert account[:2] == ["Rows read: 3. New comparisons: 1.", "Left out 1: the prompt has no other response."]


def test_a_name_that_exists_is_refused_and_its_task_stays_as_it_was(owner, tmp_path):
    owner.post("tasks", name="tea", file=upload(owner, "prompt,chosen,rejected\nTea?,A.,B.\n"), guidelines="Be kind.")
    more = upload(owner, "prompt,chosen,rejected\nMilk?,C.,D.\n")
    for name in ("tea", "Tea"):
        assert "tea is another task" in owner.post("tasks", name=name, file=more, guidelines="")["error"]
    assert [(task["items"], task["guidelines"]) for task in owner.get("tasks")] == [(1, "Be kind.")]
    assert owner.post("task/add", task="tea", file=more)["new"] == 1
    assert "has no new comparison" in owner.post("task/add", task="tea", file=more)["error"]


def test_a_backup_has_the_images(owner, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    draw(0, 32, 20).save(tmp_path / "cup.png")
    (tmp_path / "pairs.csv").write_text("prompt,image,response_a,response_b\nWhat is this?,cup.png,Noise.,A cup.\n")
    owner.post("tasks", name="tea", file=str(tmp_path / "pairs.csv"))
    owner.post("vote", task="tea", person="me", item=1, order=[0, 1], choice=0)
    (tmp_path / "new/labels").mkdir(parents=True)
    (tmp_path / "new" / FILE).write_bytes(owner.client.get("/api/backup").content)
    (digest,) = list_digests(list_texts(tmp_path)[0][0])
    get_image_path(digest).unlink()
    shutil.rmtree(tmp_path / "runs")

    (pair,), _ = load_records(f"studio:{tmp_path}/new/tea", Preference)
    assert open_image(*list_digests(pair.prompt)).size == (32, 20)
