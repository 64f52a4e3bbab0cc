"""Lists the code of other projects that is in our packages, with its licence notices.

The texts come from what was linked: the sources of the crates, the Rust toolchain, and the Debian
packages of the C libraries. A crate's notices include those in its subdirectories, because some
crates bundle C code or tables under another licence.
"""

import dataclasses
import html
import json
import pathlib
import re
import subprocess

ROOT = pathlib.Path(__file__).resolve().parents[1]
NOTICE_FILE = re.compile(r"(^|/)(un)?(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
INTRODUCTION = """\
Tenure is under the Apache License 2.0. Its binary and its container image also contain the work
of the projects below. Each crate is on crates.io under its name and version.

The programs are linked statically with the GNU C Library, which is under the LGPL. To link them
with another version of it, install that version and run `cargo xtask dist` in Tenure's source.
"""


@dataclasses.dataclass
class Component:
    name: str
    version: str
    licence: str
    texts: list[str]


def output(*command: object) -> str:
    return subprocess.check_output([str(word) for word in command], cwd=ROOT, text=True).strip()


def rust_documents() -> pathlib.Path:
    return pathlib.Path(output("rustc", "--print", "sysroot")) / "share/doc/rust"


def crates(target: str) -> list[Component]:
    tree = ["cargo", "tree", "--locked", "--target", target, "--edges", "normal,no-proc-macro", "--prefix", "none"]
    linked = {tuple(line.split()[:2]) for line in output(*tree, "--package", "tenure").splitlines()}
    metadata = output(
        "cargo", "metadata", "--locked", "--format-version", 1, "--all-features", "--filter-platform", target
    )
    found = []
    for crate in json.loads(metadata)["packages"]:
        # The crates of this repository have no `source`.
        if not crate["source"] or (crate["name"], f"v{crate['version']}") not in linked:
            continue
        top = pathlib.Path(crate["manifest_path"]).parent
        files = [it for it in sorted(top.rglob("*")) if NOTICE_FILE.search(str(it.relative_to(top))) and it.is_file()]
        texts = [file.read_text(errors="replace") for file in files]
        if not texts:
            # A few crates only name their licence. An unusual one is an error here.
            texts = [f"{crate['name']} is by {', '.join(crate['authors']) or 'its contributors'}."]
            for name in re.split(r" OR | AND |/", crate["license"]):
                texts.append((rust_documents() / f"licenses/{name}.txt").read_text())
        found.append(Component(crate["name"], crate["version"], crate["license"], texts))
    return found


def standard_library() -> Component:
    page = (rust_documents() / "COPYRIGHT-library.html").read_text()
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page)))
    return Component("Rust standard library", output("rustc", "--version").split()[1], "MIT OR Apache-2.0", [text])


def debian_package(name: str, licence: str, file: pathlib.Path) -> Component:
    """Describes the installed package that contains `file`."""
    package = output("dpkg-query", "--search", file.resolve()).split(": ")[0]
    fields = "${Version}\n${source:Package} ${source:Version}\n${Built-Using}"
    version, *sources = output("dpkg-query", "--show", "--showformat", fields, package).splitlines()
    system = output("sh", "-c", '. /etc/os-release && echo "$PRETTY_NAME"')
    notice = pathlib.Path(f"/usr/share/doc/{package.split(':')[0]}/copyright").read_text()
    # The notice refers to the full texts in this directory.
    common = sorted(set(re.findall(r"/usr/share/common-licenses/[\w.-]*\w", notice)))
    texts = [f"The source code of {name} is in these source packages of {system}: {', '.join(sources)}.", notice]
    return Component(name, version, licence, texts + [pathlib.Path(it).read_text() for it in common])


def components(machine: str, root_certificates: pathlib.Path) -> list[Component]:
    """Everything in the packages for a machine type such as `x86_64`."""

    def library(name: str) -> pathlib.Path:
        return pathlib.Path(output(f"{machine}-linux-gnu-gcc", f"-print-file-name={name}"))

    return [
        debian_package("GNU C Library", "LGPL-2.1-or-later", library("libc.a")),
        debian_package("GCC runtime library", "GPL-3.0-or-later WITH GCC-exception-3.1", library("libgcc_eh.a")),
        debian_package("Mozilla root certificates", "MPL-2.0", root_certificates),
        standard_library(),
        *crates(f"{machine}-unknown-linux-gnu"),
    ]


def dependency_list(components: list[Component]) -> str:
    """One line for each component, with tabs between its name, version and licence."""
    return "".join(sorted({f"{it.name}\t{it.version}\t{it.licence}\n" for it in components}))


def licence_notices(components: list[Component]) -> str:
    """Each distinct text once, below the components that it applies to."""
    users: dict[str, dict[str, None]] = {}
    for it in components:
        for text in it.texts:
            users.setdefault(text.strip("\n"), {})[f"{it.name} {it.version} ({it.licence})\n"] = None
    rule = "=" * 100 + "\n"
    return INTRODUCTION + "".join(f"\n{rule}{''.join(names)}{rule}\n{text}\n" for text, names in users.items())
