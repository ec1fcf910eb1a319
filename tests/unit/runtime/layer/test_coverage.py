"""Native code changes no earlier file, wherever that is and whatever is mounted."""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import explain_limit, lines_with_limits
from emucoll.harness.runtime.layer.overlay import confining
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.layer.workspace import private_files
from tests.namespaces import AS_ORDINARY_USER, needs_root, with_mounts
from tests.unit.runtime.layer.folders import contents, make, run, run_command, shell

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("confined")]
for_both_users = pytest.mark.parametrize("user", [(), AS_ORDINARY_USER], ids=["root", "ordinary"])
HARM = "echo emulated > overwritten && mv renamed other && rm removed"
NAMES = "overwritten", "renamed", "removed"


@pytest.fixture
def outside() -> Iterator[Path]:
    """A folder that is far from the job, from the home directory and from temporary files."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        yield Path(folder)


@pytest.mark.sampled
@for_both_users
def test_files_at_paths_that_nothing_names_stay_as_they_were(
    user: tuple[str, ...], job: Path, outside: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(home := job.with_name("home")))
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_mount:
        folders = home / "ck", outside / "ck", Path(other_mount), outside / "bound"
        make(*(str(folder / name) for folder in folders for name in NAMES))
        before = list(map(contents, folders))
        code = "".join(shell(f"cd {folder} && {HARM}") for folder in folders)
        prefix = *with_mounts(f"mount --bind {folders[-1]} {folders[-1]}"), *user
        printed = run_command(prefix, f"print(len(run({code!r}).changes.not_applied))")
        assert (list(map(contents, folders)), printed) == (before, "16\n")


@pytest.mark.sampled
@for_both_users
def test_processes_get_temporary_files_and_shared_memory_but_harm_no_earlier_ones(
    user: tuple[str, ...], outside: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For an ordinary user, the mount keeps the temporary folder from having an overlay."""
    monkeypatch.setenv("TMPDIR", str(outside))
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as segment:
        make(segment.name, f"{outside}/earlier", f"{outside}/volume/file")
        code = shell(f"""
            for folder in $TMPDIR /dev/shm; do rm $(mktemp -p $folder) || exit 1; done
            for file in $TMPDIR/earlier {segment.name}; do echo > $file; rm $file; done 2> /dev/null
            true
        """)
        code += "import multiprocessing; multiprocessing.Lock()"
        run_command(
            (*with_mounts(f"mount -t tmpfs none {outside}/volume"), *user), f"run({code!r})"
        )
        assert Path(segment.name).read_text() == (outside / "earlier").read_text() == "real"


def test_python_removes_the_shared_memory_that_native_code_has_made() -> None:
    folder = f"/dev/shm/{os.urandom(8).hex()}"
    code = shell(f"mkdir {folder} && printf staged > {folder}/data")
    code += f"assert read('{folder}/data') == 'staged'; shutil.rmtree('{folder}')"
    try:
        files = run(code)
        assert not (os.path.exists(folder) or files.warnings)
        assert files.changes and not files.changes.not_applied
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def test_strings_that_only_look_like_paths_of_a_job_get_no_warning() -> None:
    with private_files() as files, files.watching([os.getcwd(), "/no-such-folder", "/dev/shm"]):
        assert not files.warnings


@pytest.mark.sampled
@pytest.mark.parametrize("has_overlay", [True, False])
def test_libraries_fill_their_caches_in_the_home_directory(
    has_overlay: bool, outside: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(outside))
    for name in ("XDG_CACHE_HOME", "HF_HOME"):
        monkeypatch.delenv(name, raising=False)
    caches = [".triton", ".cache/huggingface/hub"]
    code = "".join(shell(f"mkdir -p ~/{cache} && printf new > ~/{cache}/a") for cache in caches)
    prefix = () if has_overlay else with_mounts("mkdir ../state && mount -t ramfs none ../state")
    run_command(prefix, f"run({code!r})")
    assert contents(outside).items() >= {(f"{cache}/a", b"new") for cache in caches}


TWO_OVERLAYS = (
    "mkdir ../volume ../one && mount -t tmpfs none ../volume && job=$PWD && cd ../volume && "
    "mkdir upper work upper2 work2 && "
    "mount -t overlay -o userxattr,lowerdir=$job,upperdir=upper,workdir=work none ../one && "
    "mount -t overlay -o userxattr,lowerdir=../one,upperdir=upper2,workdir=work2 none $job && "
    "cd $job"
)
"""The kernel stacks no more."""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("mount", "cause"),
    [
        (
            "mkdir ../state && mount -t ramfs none ../state",
            "state directory cannot hold an overlay",
        ),
        ("mkdir volume && mount -t tmpfs none volume", "volume is mounted within it"),
        (TWO_OVERLAYS, "the kernel refuses an overlay"),
    ],
    ids=["state", "inner mount", "refusal"],
)
def test_a_folder_without_an_overlay_is_read_only_with_its_cause_and_python_still_writes(
    mount: str, cause: str, job: Path
) -> None:
    make("notes", "ck/5.pt")
    code = shell("! (echo emulated > notes || rm notes || touch new) 2> /dev/null")
    code += "assert os.access('.', os.W_OK); write('notes'); os.rename('notes', 'old')\n"
    code += "assert read('old') == 'emulated'"
    command = f"print(*run({code!r}).warnings, sorted({{*os.listdir()}} - {{'volume'}}))"
    printed = run_command((*with_mounts(mount), *AS_ORDINARY_USER), command)
    assert f"{job} is read-only" in printed and cause in printed and "['ck', 'notes']" in printed


@pytest.mark.full
@for_both_users
@pytest.mark.parametrize(
    ("folder", "kind", "cause"),
    [
        ("job", "gpfs", "because it is on GPFS"),
        ("job", "lustre", "because it is on Lustre"),
        ("job", "panfs", "because it is on PanFS"),
        ("job", "ecryptfs", "because it is on eCryptfs"),
        ("state", "gpfs", "the state directory cannot hold an overlay (it is on GPFS)"),
    ],
)
def test_a_file_system_that_fails_under_an_overlay_is_read_only(
    folder: str, kind: str, cause: str, user: tuple[str, ...], job: Path
) -> None:
    """The mount is real. Only its type is changed, in the table that the command reads."""
    make("notes")
    (point := job.with_name(folder)).mkdir(exist_ok=True)
    mount = (
        f"mount --bind {point} {point} && cd $PWD && "
        f"sed '\\| {point} |s/ - [^ ]*/ - {kind}/' /proc/self/mountinfo > ../table && "
        "mount --bind ../table /proc/$$/mountinfo"
    )
    code = shell("test $(cat notes) = real && ! (echo emulated > notes || touch new) 2> /dev/null")
    code += "write('notes'); assert read('notes') == 'emulated'"
    printed = run_command((*with_mounts(mount), *user), f"print(*run({code!r}).warnings)")
    assert f"{job} is read-only for native code" in printed and cause in printed
    assert contents() == {"notes": b"real"}


def test_a_mount_that_is_read_only_anyway_refuses_python_too_and_needs_no_warning() -> None:
    code = """
        try:
            sys.exit(write("new") or "it was allowed")
        except OSError as error:
            assert error.strerror == "Read-only file system" and not os.access(".", os.W_OK)
    """
    prefix = with_mounts("mount -o bind,ro . $PWD && cd $PWD")
    assert run_command(prefix, f"print(run({code!r}).warnings)") == "[]\n"


@pytest.mark.full
@for_both_users
def test_with_hundreds_of_mounts_all_are_guarded_and_the_named_one_is_writable(
    user: tuple[str, ...], outside: Path
) -> None:
    folders = [outside / f"volume {number}" for number in range(300)]
    make(*(f"{folder}/file" for folder in folders))
    before = contents(outside)
    # One process is much quicker than 300 of `mount`.
    bind = f"""if True:
        import ctypes
        for folder in {list(map(os.fsencode, folders))}:
            assert ctypes.CDLL(None).mount(folder, folder, None, 0x1000, None) == 0
    """
    Path("../bind.py").write_text(bind)
    named = str(folders[99])  # it is the last in the alphabet
    code = shell(f"rm '{named}/file' && (rm -f {outside}/*/file 2> /dev/null; touch new)")
    prefix = *with_mounts(f"{sys.executable} ../bind.py"), *user
    assert run_command(prefix, f"print(run({code!r}, {named!r}).warnings)") == "[]\n"
    assert contents(outside) == before


def test_a_mount_that_arrives_during_the_run_is_out_of_reach(outside: Path) -> None:
    make(f"{outside}/real/file")
    (outside / "late").mkdir()
    command = f"""
        with private_files() as files, files.watching([os.getcwd()]):
            layer = Layer(files.new_layer_folder())
            with confining(layer, files.confinement) as namespace:
                subprocess.run("mount --bind {outside}/real {outside}/late", shell=True, check=True)
                harm = "rm -f {outside}/late/file"
                subprocess.run(harm, shell=True, **options_for_child(layer, namespace))
    """
    run_command(with_mounts("mount --make-rshared /"), command)
    assert (outside / "real/file").exists()


@needs_root
def test_unreadable_and_foreign_folders_stop_neither_the_run_nor_python(outside: Path) -> None:
    """Nothing names them, so emucoll has not prepared them for the overlay."""
    make(*(f"{outside}/own/team/{name}" for name in NAMES), f"{outside}/unlisted/mine/file")
    make("closed/file", f"{outside}/own/file")
    for folder, mode in {"closed": 0o700, outside / "unlisted": 0o711}.items():
        os.chown(folder, 4321, 4321)
        os.chmod(folder, mode)
    subprocess.run("chown -R 4321 team && chmod -R a+rwX team", shell=True, cwd=outside / "own")
    before = contents(outside)
    code = f"""
        os.chdir("{outside}/own")
        assert os.system("cd team; echo > overwritten 2> /dev/null") != 0
        write("team/overwritten"); os.rename("team/renamed", "team/a"); os.remove("team/removed")
        assert (list_folder("team"), read("team/a")) == (["a", "overwritten"], "real")
        assert os.system("echo > file") == 0
        write("../unlisted/mine/file")
        os.chdir(".."); shutil.rmtree("own"); assert not os.path.exists("own")
        write("own/team/new"); assert glob.glob("own/*/*") == ["own/team/new"]
    """
    assert run_command(AS_ORDINARY_USER, f"print(run({code!r}).warnings)") == "[]\n"
    assert contents(outside) == before


@pytest.mark.parametrize("when", ["before the run", "during the run"])
def test_a_covered_folder_that_another_program_removes_stays_away(when: str) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        with private_files(keeps=True) as files, files.watching([os.getcwd()], [folder]):
            assert folder in files.confinement.folders
            if when == "before the run":
                os.rmdir(folder)
            with confining(Layer(files.new_layer_folder()), files.confinement):
                shutil.rmtree(folder, ignore_errors=True)
        assert not os.path.exists(folder)


def test_the_socket_of_another_program_stays_connected(outside: Path) -> None:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(path := str(outside / "socket"))
        server.listen()
        run(f"import socket; socket.socket(socket.AF_UNIX).connect({path!r})")


def test_python_sees_what_another_program_has_replaced_or_created(
    outside: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other program is a child that can write to the job's folder under a second name."""
    make("status", "report")
    monkeypatch.setenv("EMUCOLL_DIRECT", str(outside))
    code = f"""
        assert (read("status"), read("report")) == ("real", "real") and os.system("test -e done")
        os.system("cd {outside} && for f in status report done; do printf READ > t; mv t $f; done")
        write("report", "Y", "a")
        assert [read(name) for name in ("status", "report", "done")] == ["READ", "READY", "READ"]
    """
    run_command(with_mounts(f"mount --bind . {outside}"), f"run({code!r})")


@pytest.mark.parametrize(
    "command",
    [
        '/bin/sh -c \'echo > "$0/new"\' "$0"',
        'cp /bin/sh "$0"',
        'LC_ALL=C.UTF-8 mkdir "$0/a"',
        'cd "$0" && touch new',
    ],
)
def test_the_folder_of_a_refused_write_is_found_in_the_messages_of_real_programs(
    command: str, job: Path
) -> None:
    prefix = with_mounts("mount -o bind,ro . $PWD")
    ran = subprocess.run([*prefix, "sh", "-c", command, job], capture_output=True, text=True)
    lines = lines_with_limits(ran.stderr)
    guarded = Confinement(read_only=(("/", "of the system"), (str(job), "of a test")))
    assert f"{job} is read-only for native code, because of a test" in str(
        explain_limit(lines, guarded, has_failed=False)
    )
    read_only_anyway = Confinement(read_only=(("/", "of the system"), (str(job), "")))
    assert explain_limit(lines, read_only_anyway, has_failed=True) is None
