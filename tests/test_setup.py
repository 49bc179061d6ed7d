"""Tests of the Makefile, `scripts/environment` and the version constraints, mainly of their error messages."""

import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
GIB_IN_KB = 1024 * 1024
# The only programs that scripts/environment may call before it has found a Python interpreter.
TOOLS = ["awk", "bash", "cat", "cksum", "dirname", "head", "ln", "readlink", "rm", "sleep"]


def write_executable(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
    path.chmod(0o755)


@pytest.fixture
def bare_machine(tmp_path: Path) -> Path:
    """Return a checkout whose path contains a space, next to a `bin` folder that contains only `TOOLS`."""
    checkout = tmp_path / "a checkout"
    (checkout / "scripts").mkdir(parents=True)
    for name in ("pyproject.toml", "constraints.txt", ".python-version", "scripts/environment"):
        shutil.copy(ROOT / name, checkout / name)
    bin_dir = tmp_path / "bin"
    bin_dir.mkdir()
    for name in TOOLS:
        program = shutil.which(name)
        assert program, f"this machine has no {name}"
        (bin_dir / name).symlink_to(program)
    install_fake_df(bin_dir, free_gib=100)
    return checkout


def install_fake_python(bin_dir: Path, name: str, version: str, *, has_venv: bool = True) -> None:
    """Write a fake interpreter that only reports its version and whether it can create a virtual environment."""
    write_executable(
        bin_dir / name,
        f"""#!{shutil.which("bash")}
case "$*" in
  *version_info*) echo {version} ;;
  *ensurepip*) exit {0 if has_venv else 1} ;;
  *) echo "asked for more than was expected: $*" >&2; exit 99 ;;
esac
""",
    )


def install_fake_df(bin_dir: Path, *, free_gib: float) -> None:
    free = int(free_gib * GIB_IN_KB)
    write_executable(
        bin_dir / "df",
        f"""#!{shutil.which("bash")}
echo 'Filesystem 1024-blocks Used Available Capacity Mounted on'
echo '/dev/a disk 209715200 1000 {free} 98% /a mount point'
""",
    )


def make_environment(checkout: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    bash = shutil.which("bash")
    assert bash
    return subprocess.run(
        [bash, str(checkout / "scripts" / "environment")],
        env={"PATH": str(checkout.parent / "bin"), **variables},
        capture_output=True,
        text=True,
        timeout=60,
    )


def run_and_expect_failure(checkout: Path, **variables: str) -> str:
    """Assert that scripts/environment fails without creating files, and return its stderr."""
    before = sorted(checkout.rglob("*"))
    result = make_environment(checkout, **variables)
    assert result.returncode == 1, result.stderr
    assert result.stdout == ""
    assert sorted(checkout.rglob("*")) == before
    return result.stderr


def test_an_old_python_is_rejected_with_the_required_version_and_a_hint(
    bare_machine: Path,
) -> None:
    install_fake_python(bare_machine.parent / "bin", "python3", "3.9.18")
    stderr = run_and_expect_failure(bare_machine)
    assert "needs Python 3.13 or newer" in stderr
    assert "python3 is 3.9.18" in stderr
    assert "hint: install Python 3.14" in stderr


def test_a_missing_python_is_reported_with_the_names_that_were_tried(bare_machine: Path) -> None:
    stderr = run_and_expect_failure(bare_machine)
    assert "Found none" in stderr
    assert "python3.14 python3.13 python3 python" in stderr


def test_python_3_12_is_one_version_too_old(bare_machine: Path) -> None:
    install_fake_python(bare_machine.parent / "bin", "python3", "3.12.3")
    assert "python3 is 3.12.3" in run_and_expect_failure(bare_machine)


def test_the_interpreter_named_by_the_user_is_the_only_one_tried(bare_machine: Path) -> None:
    install_fake_python(bare_machine.parent / "bin", "python3.14", "3.14.2")
    install_fake_python(bare_machine.parent / "bin", "old", "3.8.1")
    assert "Found: old is 3.8.1." in run_and_expect_failure(bare_machine, PYTHON="old")


def test_a_python_without_venv_is_rejected_with_the_package_to_install(
    bare_machine: Path,
) -> None:
    install_fake_python(bare_machine.parent / "bin", "python3", "3.14.2", has_venv=False)
    stderr = run_and_expect_failure(bare_machine)
    assert "python3 3.14.2" in stderr
    assert "python3-venv" in stderr


def test_a_nearly_full_disk_is_rejected_with_the_free_and_required_space(
    bare_machine: Path,
) -> None:
    bin_dir = bare_machine.parent / "bin"
    install_fake_python(bin_dir, "python3", "3.9.18")
    install_fake_python(bin_dir, "python3.13", "3.13.3")
    install_fake_df(bin_dir, free_gib=0.5)
    stderr = run_and_expect_failure(bare_machine)
    assert "using python3.13 (3.13.3)" in stderr
    assert "need about 8 GB" in stderr
    assert "512 MB are free" in stderr
    assert "hint: free some space" in stderr


def test_an_environment_with_an_interrupted_install_is_recreated(bare_machine: Path) -> None:
    bin_dir = bare_machine.parent / "bin"
    install_fake_python(bin_dir, "python3.14", "3.14.2")
    (bare_machine / ".venv" / "bin").mkdir(parents=True)
    install_fake_python(bare_machine / ".venv" / "bin", "python", "3.14.2")
    process = subprocess.Popen(["true"])
    process.wait()
    (bare_machine / ".venv.lock").symlink_to(str(process.pid))
    stderr = make_environment(bare_machine).stderr
    assert "making .venv (the last install was cut short)" in stderr
    assert "-m venv --upgrade-deps .venv" in stderr
    assert not (bare_machine / ".venv").exists()


def run_make(*arguments):
    return subprocess.run(["make", "--no-print-directory", *arguments], cwd=ROOT, capture_output=True, text=True)


def test_make_alone_lists_about_a_dozen_targets():
    lines = [line.split(maxsplit=2) for line in run_make().stdout.splitlines()]
    assert {"demo", "test", "bench", "lint"} <= {words[1] for words in lines}
    assert len(lines) <= 14 and all(len(words) == 3 for words in lines)


def test_the_index_of_benchmarks_lists_existing_programs():
    listing = subprocess.run(["bash", "scripts/bench", "dp0"], cwd=ROOT, capture_output=True, text=True)
    assert listing.returncode == 2 and "no benchmark called 'dp0'" in listing.stderr
    names = {name.replace("-", "_") for name in re.findall(r"NAME=(\S+)", listing.stdout)}
    modules = {name for path in (ROOT / "benchmarks").glob("*/*.py") for name in (path.stem, path.parent.name)}
    assert len(names) > 25 and names <= modules


def test_constraints_pin_exact_versions_and_name_no_host_or_path() -> None:
    text = (ROOT / "constraints.txt").read_text(encoding="utf-8")
    pins = [line for line in text.splitlines() if not line.startswith("#")]
    wrong = [pin for pin in pins if not re.fullmatch(r"[A-Za-z0-9._-]+==[0-9][0-9a-z.]*", pin)]
    assert wrong == []
    assert "://" not in text and "/" not in text and "+" not in text
    names = [pin.split("==")[0].lower().replace("_", "-") for pin in pins]
    assert len(set(names)) == len(names)
    assert "fairlead" not in names


def read_lower_bounds() -> dict[str, str]:
    """Return the lower bound of each requirement in pyproject.toml, by package name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = [
        *project["dependencies"],
        *(r for extra in project["optional-dependencies"].values() for r in extra),
    ]
    matches = {
        r: re.fullmatch(r"([\w-]+)(?:\[.+\])?>=([\d.]+)(?:,<[\d.]+)?", r)
        for r in requirements
        if not r.startswith("fairlead-align[")
    }
    assert [requirement for requirement, bound in matches.items() if not bound] == []
    return {bound[1]: bound[2] for bound in matches.values() if bound}


def test_constraints_pin_every_requirement_within_its_bounds() -> None:
    def parse_version(version: str) -> list[int]:
        return [int(part) for part in version.split(".")]

    text = (ROOT / "constraints.txt").read_text(encoding="utf-8").lower().replace("_", "-")
    pins = dict(line.split("==") for line in text.splitlines() if "==" in line)
    # These need a GPU, and vllm also chooses its own torch, so they are in no tested environment.
    for_gpus = ("vllm", "flash-linear-attention")
    bounds = {name: bound for name, bound in read_lower_bounds().items() if name not in for_gpus}
    assert sorted(bounds.keys() - pins.keys()) == []
    assert [name for name, bound in bounds.items() if parse_version(pins[name]) < parse_version(bound)] == []


def test_the_version_test_script_only_accepts_newest_or_lowest(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    script = Path(shutil.copy(ROOT / "scripts" / "test-versions", tmp_path / "scripts"))
    result = subprocess.run(["bash", str(script), "latest"], capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr == "test-versions: 'latest' is neither newest nor lowest\n"
    assert [path.name for path in tmp_path.iterdir()] == ["scripts"]


def test_make_test_changed_finds_the_tests_of_a_changed_file() -> None:
    from scripts.changed_tests import tests_of

    texts = {"tests/ops/test_kl.py": "from fairlead.ops.kl import k2", "tests/test_x.py": "from fairlead.ops import kl"}
    assert tests_of("src/fairlead/ops/kl.py", {}, texts) == list(texts)
    assert tests_of("src/fairlead/ops/kl.py", {"ops/kl.py": ["tests/test_laws.py"]}, texts) == ["tests/test_laws.py"]
    assert tests_of("tests/test_x.py", {}, texts) == ["tests/test_x.py"]
    assert tests_of("docs/index.md", {}, texts) == []
