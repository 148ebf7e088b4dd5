#!/usr/bin/env python3
"""Checks the output of rustdoc for `.ci/packages docs`.

    rendered.py RENDERED DOCS

Each page of the manual in DOCS has a module, all links lead somewhere, and each item that needs a feature has its badge.
"""

import functools
import html
import pathlib
import re
import sys
import urllib.parse


@functools.cache
def read(page):
    return page.read_text()


def missing_chapters(rendered, docs):
    chapters = [*docs.glob("*.md"), *docs.glob("guide/*.md")]
    assert len(chapters) > 1
    for chapter in chapters:
        if chapter.stem != "SUMMARY" and not (rendered / "distribute/guide" / chapter.stem / "index.html").exists():
            yield f"{chapter.name} is not in the guide"


def broken_links(page):
    """Only the first text of a page counts. The later ones include those of the traits of other crates."""
    text = re.search(r'class="toggle top-doc".*?</details>', read(page), re.S)
    for link in re.findall(r'<(?:a|img) [^>]*?(?:href|src)="([^"]*)"', text[0] if text else ""):
        url = urllib.parse.urlsplit(html.unescape(link))
        if url.scheme:
            continue
        target = (page.parent / url.path).resolve() if url.path else page
        # Links to another crate have the private path of an item, whose page redirects.
        if target.is_file() and (redirect := re.search(r'http-equiv="refresh" content="0;URL=([^"]*)"', read(target))):
            target = (target.parent / redirect[1]).resolve()
        if not target.is_file() or url.fragment and f'id="{url.fragment}"' not in read(target):
            yield f"{page}: {link} leads nowhere"


def wrong_badges(page):
    """Compares each sentence that names a feature with the badges of its item, or of the block of that item."""
    text = read(page)
    badges = [(badge.start(), badge[0]) for badge in re.finditer(r'class="stab portability".*?</(?:div|span)>', text)]
    for _, badge in badges:
        if re.search(r"<code>(_|internals|docsrs)", badge):
            yield f"{page}: a badge names an internal feature"
    for sentence in re.finditer(r"Requires the\sfeature (<code>[\w-]+</code>)", text):
        if not any(sentence[1] in badge for start, badge in badges if start < sentence.start()):
            yield f"{page}: no badge for {sentence[1]}"


def main():
    rendered, docs = map(pathlib.Path, sys.argv[1:])
    pages = sorted(rendered.glob("distribute*/**/*.html"))
    faults = list(missing_chapters(rendered, docs))
    for page in pages:
        faults += broken_links(page)
        faults += wrong_badges(page)
    if faults:
        sys.exit("\n".join(faults))
    print(f"ok: {len(pages)} pages")


main()
