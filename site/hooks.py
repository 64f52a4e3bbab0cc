"""Makes MkDocs read the repository the way a repository browser does.

- Every Markdown file is a page, and is parsed as CommonMark with tables.
- A source file or directory that a page links to gets a page too, outside the search index.
- The headings and lists of docs/contents.md are the navigation. A listed index page, `NAME/README.md`
  or `NAME.md`, adds the pages in `NAME/` that it links to. The tour's are grouped by its headings.
- Code blocks under the bold labels of `LANGUAGES` become tabs. As plain Markdown, they follow each other.
"""

import collections
import functools
import logging
import pathlib
import posixpath
import re
import subprocess
from xml.etree import ElementTree

import markdown
import pygments
from markdown_it import MarkdownIt
from mkdocs.structure.files import File, InclusionLevel
from pygments.formatters import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

ROOT = pathlib.Path(__file__).resolve().parents[1]
HOME = "docs/README.md"
CONTENTS = "docs/contents.md"
TOUR = "docs/tour/README.md"
IMAGES = (".svg", ".png", ".webp", ".jpg", ".gif")
LANGUAGES = ("Python", "TypeScript", "Go", "Rust")
# An example may leave out Rust.
REQUIRED_LANGUAGES = LANGUAGES[:3]
GENERATED = ("api", "commands", "metrics", "settings")
# These pages mention nearly every term, so the search would rank them above the guides.
DEMOTED = ("CHANGELOG.md", *(f"docs/reference/{it}" for it in GENERATED))
# Most searches come from users, so pages for contributors rank lower too.
INTERNAL = (
    "ARCHITECTURE.md",
    "clients/README.md",
    "crates/",
    "tests/",
    "docs/contributing/",
    "docs/design/",
    "docs/internals/formats",
)
# These repeat the guides' topics as an overview, as a story or for one protocol.
SECONDARY = (HOME, CONTENTS, "COMPAT.md", "docs/tour/", "docs/guides/http.md")
# Words that readers search for, and that the headings of the right page lack.
KEYWORDS = {
    "docs/guides/leaders.md": ["leader election"],
    "docs/guides/steps.md": ["workflow versioning"],
    "docs/operating/access.md": ["users", "permissions"],
    "docs/operating/backup.md": ["backup"],
    "docs/operating/members.md": ["add a member"],
    "docs/operating/monitor.md": ["dashboard"],
    "docs/operating/tls.md": ["enable TLS"],
}

log = logging.getLogger("mkdocs.hooks")


def parser():
    return MarkdownIt("commonmark").enable(["table", "strikethrough"])


def resolve(page, link):
    """The repository path of a relative link's target, or None for any other link."""
    if not re.match(r"\w+:|[#/]", link):
        return posixpath.normpath(posixpath.join(posixpath.dirname(page), link.split("#")[0]))


@functools.cache
def targets(page):
    """The paths that a page links to, in order."""
    tokens = [it for block in parser().parse((ROOT / page).read_text()) for it in block.children or []]
    paths = [resolve(page, it.attrs["href"]) for it in tokens if it.type == "link_open"]
    return list(dict.fromkeys(filter(None, paths)))


def page_of(path):
    """The name of the page that shows a file or a directory."""
    if path.endswith((".md", *IMAGES)):
        return path
    return f"{path}/README.md" if (ROOT / path / "README.md").exists() else f"{path}.source.md"


def navigation():
    sections = [{"Home": HOME}]
    for section in (ROOT / CONTENTS).read_text().split("\n## ")[1:]:
        entries = []
        for item in section.split("\n- ")[1:]:
            links = [(title, resolve(CONTENTS, link)) for title, link in re.findall(r"\[([^]]+)\]\((.+?)\)", item)]
            if item.startswith("["):
                entries.append(navigation_entry(*links[0]))
            else:
                # A group: `- Title: [one](one.md), [two](two.md)`.
                entries.append({item.split(":")[0]: [navigation_entry(*link) for link in links]})
        sections.append({section.split("\n")[0]: entries})
    return [*sections, {"All pages": CONTENTS}]


def navigation_entry(title, page):
    """A page, with the pages of its directory that it links to and that the contents do not list."""
    if page == TOUR:
        return {title: [{"Overview": page}, *grouped_by_heading(page)]}

    directory = page.removesuffix(".md").removesuffix("/README") + "/"
    linked = targets(page) if (ROOT / page).exists() else []
    listed = targets(CONTENTS)
    children = [it for it in linked if it.startswith(directory) and it.endswith(".md") and it not in listed]
    return {title: [{"Overview": page}, *children] if children else page}


def grouped_by_heading(page):
    """For each section of an index page, the pages that its list links to."""
    groups = []
    for section in (ROOT / page).read_text().split("\n## ")[1:]:
        links = re.findall(r"^- \[[^]]+\]\((.+?)\)", section, re.MULTILINE)
        groups.append({section.split("\n")[0]: [resolve(page, link) for link in links]})
    return groups


def source_page(path, names):
    if path in names:
        text, language = (ROOT / path).read_text(), path.rsplit(".", 1)[-1]
    else:
        text, language = "\n".join(it for it in names if it.startswith(path + "/")), "text"
    header = "---\nsearch: {exclude: true}\nhide: [navigation, toc]\n---"
    return f"{header}\n# {path}\n\n~~~~~~~~{language}\n{text.rstrip()}\n~~~~~~~~\n"


def on_config(config):
    config.nav = navigation()
    config.markdown_extensions.append(COMMONMARK)


def on_files(files, config):
    git = "git ls-files -z --cached --others --exclude-standard".split()
    names = sorted(it for it in subprocess.check_output(git, cwd=ROOT, text=True).split("\0") if (ROOT / it).is_file())

    def add(name, **options):
        file = File(name, str(ROOT), config.site_dir, config.use_directory_urls, **options)
        file.dest_uri = (
            file.dest_uri.removeprefix("docs/") if name.startswith("docs/") else f"repository/{file.dest_uri}"
        )
        files.append(file)
        return file

    for name in names:
        if name.endswith((".md", *IMAGES)):
            add(name)
    for path in sorted({it for name in names if name.endswith(".md") for it in targets(name)}):
        if page_of(path).endswith(".source.md") and any(f"{it}/".startswith(f"{path}/") for it in names):
            add(page_of(path), inclusion=InclusionLevel.NOT_IN_NAV).content_string = source_page(path, names)


def on_page_markdown(_, page, **__):
    COMMONMARK.page = page.file.src_uri
    if page.file.src_uri == HOME:
        page.meta["hide"] = ["navigation", "toc", "footer"]

    if page.file.src_uri in KEYWORDS:
        page.meta["tags"] = KEYWORDS[page.file.src_uri]
    if page.file.src_uri.startswith(DEMOTED):
        page.meta.setdefault("search", {})["boost"] = 0.01
    elif page.file.src_uri.startswith(INTERNAL):
        page.meta.setdefault("search", {})["boost"] = 0.2
    elif page.file.src_uri.startswith(SECONDARY):
        page.meta.setdefault("search", {})["boost"] = 0.5


def on_post_build(config):
    [worker] = pathlib.Path(config.site_dir).glob("assets/javascripts/workers/search.*.js")
    worker.write_text((ROOT / "site/search.js").read_text() + worker.read_text())


def highlight(token):
    try:
        lexer = get_lexer_by_name(re.match(r"\w*", token.info)[0])
    except ClassNotFound:
        lexer = get_lexer_by_name("text")
    return pygments.highlight(token.content, lexer, HtmlFormatter(wrapcode=True))


def label_of(element):
    """The text of a paragraph that is entirely bold, or None."""
    if element.tag == "p" and len(element) == 1 and element[0].tag == "strong":
        return None if element.text or element[0].tail else element[0].text


def is_code_block(element):
    return element.tag == "p" and markdown.util.HTML_PLACEHOLDER_RE.fullmatch(element.text or "")


def tab_set(number, blocks):
    """The theme's markup for one tab per language. The reader's choice applies to all pages."""
    tabs = ElementTree.Element("div", {"class": "tabbed-set tabbed-alternate", "data-tabs": f"{number}:{len(blocks)}"})
    labels = ElementTree.Element("div", {"class": "tabbed-labels"})
    content = ElementTree.Element("div", {"class": "tabbed-content"})

    for language, block in zip(LANGUAGES, blocks, strict=False):
        name = f"__tabbed_{number}"
        ElementTree.SubElement(tabs, "input", type="radio", name=name, id=f"{name}_{language}")
        ElementTree.SubElement(labels, "label", {"for": f"{name}_{language}"}).text = language
        ElementTree.SubElement(content, "div", {"class": "tabbed-block"}).append(block)

    tabs[0].set("checked", "checked")
    tabs.extend([labels, content])
    return tabs


def make_tabs(root, page):
    """Replaces each run of labels and code blocks with tabs. A missing language fails the build."""
    at = 0
    while at < len(root):
        if label_of(root[at]) in LANGUAGES:
            has_rust = tuple(map(label_of, root[at : at + 2 * len(LANGUAGES) : 2])) == LANGUAGES
            languages = LANGUAGES if has_rust else REQUIRED_LANGUAGES
            end = at + 2 * len(languages)

            labels, blocks = root[at:end:2], root[at + 1 : end : 2]
            if tuple(map(label_of, labels)) == languages and all(map(is_code_block, blocks)):
                root[at:end] = [tab_set(at, blocks)]
            else:
                log.warning("%s: tabs need one code block for each of %s", page, ", ".join(languages))
        at += 1


class CommonMark(markdown.Extension):
    """Replaces the parser of Python-Markdown, whose lists, tables and anchors are different.

    MkDocs still builds the table of contents and checks the links, from the same kind of tree.
    """

    def extendMarkdown(self, md):
        md.preprocessors = markdown.util.Registry()
        md.treeprocessors.deregister("inline")
        md.parser.parseDocument = lambda lines: self.parse("\n".join(lines), md.htmlStash.store)

    def parse(self, text, stash):
        reader = parser()
        reader.add_render_rule("fence", lambda _, tokens, at, *__: f"<p>{stash(highlight(tokens[at]))}</p>")
        for rule in "html_block", "html_inline":
            reader.add_render_rule(rule, lambda _, tokens, at, *__: stash(tokens[at].content))
        # XML does not allow the control characters that mark stashed HTML.
        hide, restore = str.maketrans("\2\3", "\ue002\ue003"), str.maketrans("\ue002\ue003", "\2\3")
        root = ElementTree.fromstring(f"<div>{reader.render(text).translate(hide)}</div>")
        anchors = collections.Counter()
        for it in root.iter():
            if re.fullmatch(r"h\d", it.tag):
                anchor = re.sub(r"[^\w -]", "", "".join(it.itertext())).lower().replace(" ", "-")
                it.set("id", f"{anchor}-{anchors[anchor]}" if anchors[anchor] else anchor)
                anchors[anchor] += 1
            it.text, it.tail = (part and part.translate(restore) for part in (it.text, it.tail))
            if it.tag == "td" and len("".join(it.itertext())) > 50:
                it.set("data-prose", "")
            if it.tag == "img":
                it.set("tabindex", "0")  # style.css enlarges the focused image.
            if it.tag == "a" and (path := resolve(self.page, it.get("href"))):
                relative = posixpath.relpath(page_of(path), posixpath.dirname(self.page) or ".")
                it.set("href", re.sub("^[^#]*", relative, it.get("href")))
        make_tabs(root, self.page)
        return ElementTree.ElementTree(root)


COMMONMARK = CommonMark()
