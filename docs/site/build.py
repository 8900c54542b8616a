"""Builds the manual as a site in target/docs, and fails on a broken link: build.py SIMULATOR COMMIT

The pages stay where the repository has them, so that their links also work there. This script copies them into the
same layout for mdBook, and adds what is not committed: the simulator's reports, and the library that draws diagrams.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / "target/docs-source"
SITE = ROOT / "target/docs"
MERMAID = "13.0.0"
LINK = re.compile(r"(!?)\[([^\]]*)\]\(([^)\s]+)\)")
# A section of this page gets a link to a report if it has a command that injects a mutant.
REPORTS_PAGE = Path("docs/internals/example-bugs.md")
REPORT_COMMAND = re.compile(r"```sh\nmake sim KIND=(\w+) N=(\d+) OVERRIDES=(\S+) MUTANT=(\w+)\n```\n")


def relative(target: Path, page: Path) -> str:
    return os.path.relpath(target, page.parent)


def local_target(page: Path, link: str) -> Path | None:
    """The file that a link on `page` leads to, or `None` for another site."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return None
    return Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page


def stage_contents() -> list[Path]:
    """Writes the table of contents with paths from the repository's root, and returns its pages."""
    contents = Path("docs/SUMMARY.md")
    text = LINK.sub(lambda link: f"[{link[2]}]({local_target(contents, link[3])})", (ROOT / contents).read_text())
    (WORK / "src/SUMMARY.md").write_text(text)
    pages = [Path(link[3]) for link in LINK.finditer(text)]
    existing = {path.relative_to(ROOT) for path in ROOT.glob("docs/**/*.md")}
    if missing := sorted(map(str, existing - {contents, *pages})):
        sys.exit(f"{', '.join(missing)}: not in the table of contents; add a line to {contents}")
    return pages


def stage_page(page: Path) -> None:
    """Copies a page, and the images and other files that it links to."""

    def stage_link(link: re.Match[str]) -> str:
        target = local_target(page, link[3])
        if target is None or target.suffix == ".md":
            return link[0]
        if (ROOT / target).is_dir():
            # A site cannot list a directory, so only its name remains.
            return link[2]
        if (ROOT / target).exists():
            (WORK / "src" / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / target, WORK / "src" / target)
        return link[0]

    (WORK / "src" / page).parent.mkdir(parents=True, exist_ok=True)
    (WORK / "src" / page).write_text(LINK.sub(stage_link, (ROOT / page).read_text()))


def stage_reports(simulator: Path, commit: str) -> None:
    def add_report(command: re.Match[str]) -> str:
        kind, count, overrides, mutant = command.groups()
        report = Path("reports", f"{mutant}.html")
        (WORK / "src/reports").mkdir(exist_ok=True)
        # A seed gives a different run after almost any commit, so none can be pinned.
        for seed in range(1, int(count) + 1):
            with tempfile.TemporaryDirectory() as directory:
                flags = ["--kind", kind, "--seed", str(seed), "--overrides", overrides, "--mutant", mutant]
                flags += ["--commit", commit, "--report"]
                run = subprocess.run([simulator, *flags], cwd=directory, stdout=subprocess.DEVNULL)
                if run.returncode == 1:
                    shutil.copy(Path(directory, f"target/sim/{kind}-{seed}.html"), WORK / "src" / report)
                    return f"{command[0]}\n**[Open the report of seed {seed}]({relative(report, REPORTS_PAGE)})**\n"
                run.check_returncode()
        sys.exit(f"none of {count} seeds finds {mutant}: raise N in {REPORTS_PAGE}")

    page = WORK / "src" / REPORTS_PAGE
    text, reports = REPORT_COMMAND.subn(add_report, page.read_text())
    if reports == 0:
        sys.exit(f"{REPORTS_PAGE} has no command that matches {REPORT_COMMAND.pattern}")
    page.write_text(text)


def stage_mermaid() -> None:
    archive = ROOT / f"target/mermaid-{MERMAID}.tgz"
    if not archive.exists():
        subprocess.run(["npm", "pack", "--silent", f"mermaid@{MERMAID}"], cwd=archive.parent, check=True)
    with tarfile.open(archive) as package:
        for member, name in ("dist/mermaid.min.js", "mermaid.min.js"), ("LICENSE", "mermaid.LICENSE.txt"):
            file = package.extractfile(f"package/{member}")
            assert file, f"{member} is a regular file"
            (WORK / "src" / name).write_bytes(file.read())


class Page(HTMLParser):
    """The links and anchors of a built page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: list[str] = []
        self.anchors: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name in ("href", "src") and tag != "base":
                self.links.append(value)
            elif value and name == "id":
                self.anchors.add(value)


def broken_links(site: Path) -> list[str]:
    pages = {path: Page(path) for path in sorted(site.rglob("*.html"))}
    broken = []
    for path, page in pages.items():
        for link in page.links:
            target, anchor = local_target(path, link), unquote(urlsplit(link).fragment)
            if target is None:
                continue
            lacks_anchor = anchor and target in pages and anchor not in pages[target].anchors
            if not target.is_file() or lacks_anchor:
                broken.append(f"{path.relative_to(site)}: broken link to {link}")
    return broken


def main(simulator: Path, commit: str) -> None:
    for program in "mdbook", "npm":
        if not shutil.which(program):
            sys.exit(f"{program} not found: install it to build the manual")
    shutil.rmtree(WORK, ignore_errors=True)
    (WORK / "src").mkdir(parents=True)
    for name in "book.toml", "diagrams.js":
        shutil.copy(ROOT / "docs/site" / name, WORK)
    for page in stage_contents():
        stage_page(page)
    stage_reports(simulator, commit)
    stage_mermaid()
    subprocess.run(["mdbook", "build", WORK, "--dest-dir", SITE], check=True)
    if broken := broken_links(SITE):
        sys.exit("\n".join(broken))
    print(f"Open {SITE / 'index.html'}")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2])
