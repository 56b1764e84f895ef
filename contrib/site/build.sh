#!/bin/sh
# Builds docs/ and the README into .site/html. Sphinx is installed separately, in .site/venv.
set -eu
cd "$(dirname "$0")/../.."
python=${PYTHON:-python3}
# The full reference is rendered from the code, so it needs a Python that has certmesh's dependencies.
project_python=${PROJECT_PYTHON:-.venv/bin/python}
site=.site
lock=contrib/locks/docs.lock

if ! cmp -s "$lock" "$site/lock"; then
    echo "creating $site/venv (once; about 60 MB) ..." >&2
    rm -rf "$site/venv"
    mkdir -p "$site"
    if command -v uv >/dev/null 2>&1; then
        uv venv --quiet --python "$python" "$site/venv"
        uv pip install --quiet --python "$site/venv/bin/python" --require-hashes -r "$lock"
    else
        "$python" -m venv "$site/venv"
        "$site/venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input \
            --require-hashes -r "$lock"
    fi
    cp "$lock" "$site/lock"
fi

rm -rf "$site/pages" "$site/html"
mkdir -p "$site/pages"
cp -r docs/. LICENSE "$site/pages/"
"$project_python" -m contrib.generate.full_reference "$site/pages"
# The README and the changelog move next to the other pages, so their links lose the docs/ prefix.
sed 's,](docs/,](,g' README.md > "$site/pages/index.md"
sed 's,](docs/,](,g' CHANGELOG.md > "$site/pages/CHANGELOG.md"
sed -i -E 's,]\(\.\./(CHANGELOG\.md|LICENSE),](\1,g' "$site/pages/CONTRIBUTING.md" "$site/pages/SECURITY.md"
# `python -m` lets Sphinx import the extensions in contrib/site.
"$site/venv/bin/python" -m sphinx --quiet --fail-on-warning --keep-going --nitpicky \
    -c contrib/site "$site/pages" "$site/html"

# For readers' privacy, pages must not load resources from other hosts.
if grep -rnoE '<(script|img|link|iframe)[^>]*(src|href)="(https?:)?//[^"]*' "$site/html" --include='*.html'; then
    echo "the pages listed above load external resources" >&2
    exit 1
fi
echo "$site/html/index.html"
