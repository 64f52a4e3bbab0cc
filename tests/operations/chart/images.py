"""Builds the proof's container images from the files of this machine, because it can pull none."""

import hashlib
import importlib.util
import io
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
USUAL_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def copy(source, root, path):
    target = root / str(path).lstrip("/")
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def add_libraries(root, *programs):
    # `ldd` fails for a static program, which needs no libraries.
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout
    for is_searched, library in set(re.findall(r"(=> )?(/\S+) \(0x", listing)):
        # The image has no cache of the loader, so only the default directories are searched.
        copy(library, root, f"/lib/{pathlib.Path(library).name}" if is_searched else library)


def pause(root):
    """Holds the namespaces of each pod."""
    copy(shutil.which("busybox"), root, "/bin/sleep")
    add_libraries(root, shutil.which("busybox"))
    return {"Entrypoint": ["/bin/sleep", "100000000"]}


def tenure(root, binary):
    """Has the paths, the user and the settings of the Dockerfile's last stage, but none of Debian's
    programs."""
    stage = (ROOT / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    instructions = dict(re.findall(r"^([A-Z]+) (.*)", stage, re.MULTILINE))
    user, group = map(int, instructions["USER"].split(":"))

    copy(binary, root, re.search(r"^COPY --from=build /tenure (\S+)", stage, re.MULTILINE)[1])
    add_libraries(root, binary)
    (root / "bin").symlink_to("usr/bin")
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)

    data = root / instructions["VOLUME"].lstrip("/")
    data.mkdir(mode=0o700)
    os.chown(data, user, group)

    return {
        "User": instructions["USER"],
        "Env": [USUAL_PATH, *instructions["ENV"].split()],
        "WorkingDir": instructions["WORKDIR"],
        "Volumes": {instructions["VOLUME"]: {}},
        "Entrypoint": json.loads(instructions["ENTRYPOINT"]),
        "Cmd": json.loads(instructions["CMD"]),
    }


def shop(root):
    """Has shop.py, with this Python and the client."""
    python = pathlib.Path(sys.executable).resolve()
    library = pathlib.Path(sysconfig.get_path("stdlib"))
    home = root / "python/lib" / library.name
    unused = shutil.ignore_patterns("__pycache__", "site-packages", "test", "config-*")

    copy(python, root, "/python/bin/python")
    shutil.copytree(library, home, ignore=unused, ignore_dangling_symlinks=True)
    add_libraries(root, python, *library.glob("lib-dynload/*.so"))

    for name in ("tenure", "h11"):
        package = pathlib.Path(importlib.util.find_spec(name).origin).parent
        shutil.copytree(package, home / name, ignore=unused)
    copy(HERE / "shop.py", root, "/shop.py")

    return {"Env": ["PATH=/python/bin", "PYTHONHOME=/python"], "Entrypoint": ["python", "/shop.py"]}


def archive(root, tags, config):
    """Packs the directory as an image in the format of `docker save`, and returns the file."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        tar.add(root, ".")
    digest = hashlib.sha256(layer.getbuffer()).hexdigest()

    image = {
        "architecture": ARCHITECTURES[os.uname().machine],
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "image.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
    files = {
        "manifest.json": json.dumps(manifest).encode(),
        "image.json": json.dumps(image).encode(),
        "layer.tar": layer.getvalue(),
    }

    path = root.with_suffix(".tar")
    with tarfile.open(path, "w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return path
