"""Cached images are private, and expire unless something still needs them."""

import os
import shutil
import time
from pathlib import Path

import pytest

import fairlead
from fairlead.images.retention import keep_for_run, remove_unused_images
from fairlead.images.store import export_images, get_image_path, has_image, open_image, store_image
from fairlead.utils import system
from tests.images.tiny import FAMILIES, draw


def age_cache(days=31):
    for path in Path("cache").rglob("*"):
        os.utime(path, (time.time() - days * 86400,) * 2)


def list_cached():
    return [path for path in Path("cache").glob("fairlead/image*/**/*") if path.is_file()]


def store_photo():
    """A large JPEG without a file of its own stays in the cache at full size until it is first opened."""
    draw(0, 64).resize((2400, 1800)).save("photo.jpg")
    return store_image(Path("photo.jpg").read_bytes())


@pytest.mark.skipif(system.IS_WINDOWS, reason="Windows has no permission bits")
def test_only_the_user_can_read_cached_images():
    Path("cache/fairlead/images").mkdir(parents=True, mode=0o755)
    store_image(draw(0, 32))
    store_photo()
    assert {path.stat().st_mode & 0o777 for path in Path("cache").glob("fairlead/image*")} == {0o700}
    assert {path.stat().st_mode & 0o777 for path in list_cached()} == {0o600}


def test_images_and_their_notes_expire_after_30_days():
    digest = store_image(draw(0, 32))
    store_photo()
    age_cache(29)
    remove_unused_images()
    assert get_image_path(digest).is_file()

    age_cache(31)
    remove_unused_images()
    assert list_cached() == []
    assert store_image(draw(0, 32)) == digest and has_image(digest)


@pytest.mark.parametrize("use", [has_image, open_image, lambda _: store_image(draw(0, 32))])
def test_using_an_image_postpones_its_expiry(use):
    digest = store_image(draw(0, 32))
    age_cache()
    use(digest)
    remove_unused_images()
    assert get_image_path(digest).is_file()


@pytest.mark.parametrize("keep", [keep_for_run, lambda folder, digests: export_images(digests, folder)])
def test_images_are_kept_until_their_run_or_export_is_deleted(keep):
    digests = [store_image(draw(0, 32)), store_photo()]
    keep(Path("user"), digests)
    age_cache()
    remove_unused_images()
    assert [open_image(digest).width > 32 for digest in digests] == [False, True]

    shutil.rmtree("user")
    age_cache()
    remove_unused_images()
    assert list_cached() == []


@pytest.mark.whole_runs
@pytest.mark.slow
def test_a_run_deletes_only_the_images_of_deleted_runs(get_model):
    def train(name, seed):
        rows = [{"prompt": "?", "response": "a", "image": draw(seed, 32)}]
        settings = {"run.name": name, "train.steps": 1, "data.eval_fraction": 0, "train.num_samples": 0}
        fairlead.train("sft", settings | {"train.check_prompts": 0}, model=get_model(next(iter(FAMILIES))), data=rows)
        return store_image(draw(seed, 32))

    kept, deleted = train("kept", 0), train("deleted", 1)
    shutil.rmtree("runs/deleted")
    age_cache()
    train("deleted", 2)
    assert has_image(kept) and not has_image(deleted)
