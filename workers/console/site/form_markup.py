"""Complete the forms of a rendered page, so that no template has to, and none can forget to.

The patterns read only the dashboard's own markup. Its attributes are in double quotes, and all
other text in it is escaped.
"""

import re
from collections.abc import Mapping, Sequence
from html import escape, unescape
from urllib.parse import unquote

from broker.common.errors import MeshError
from workers.console.site import form_errors
from workers.console.site.submissions import PAGE_FIELD, TOKEN_FIELD

KEY_MARKER = "PRIVATE KEY"
_FORM = re.compile(r'(?P<tag><form\b[^>]* method="post"[^>]*>)(?P<body>.*?)</form>', re.DOTALL)
_CONTROL = re.compile(
    r"(?P<tag><input\b[^>]*>|<(?P<element>select|textarea)\b[^>]*>)"
    r"(?(element)(?P<body>.*?)</(?P=element)>)",
    re.DOTALL,
)
_OPTION = re.compile(r"(<option\b[^>]*>)([^<]*)")
_NOTICE = re.compile(r'<div id="error"[^>]*>.*?</div>', re.DOTALL)

type Fields = Mapping[str, Sequence[str]]


def add_tokens(page: str, token: str, url: str) -> str:
    """Give each form that posts the token, and the URL of its page."""
    hidden = (
        f'<input type="hidden" name="{TOKEN_FIELD}" value="{token}" autocomplete="off">'
        f'<input type="hidden" name="{PAGE_FIELD}" value="{escape(url)}">'
    )
    return _FORM.sub(lambda form: f"{form['tag']}{form['body']}{hidden}</form>", page)


def resolve_urls(page: str, url: str) -> str:
    """Keep the links and forms of the page at `url` working while it is shown at another URL."""

    def add_action(form: re.Match[str]) -> str:
        tag = _set(form["tag"], action=_get(form["tag"], "action") or url)
        return f"{tag}{form['body']}</form>"

    path = escape(url.partition("?")[0])
    page = page.replace(' href="?', f' href="{path}?').replace(
        '<form class="search"', f'<form action="{path}" class="search"'
    )
    return _FORM.sub(add_action, page).replace("<body>", f'<body data-url="{escape(url)}">', 1)


def show_error(page: str, target: str, fields: Fields, error: MeshError, notice: str) -> str:
    """Fill in the form that was posted to `target`, and put the error beside its field.

    `notice` is the error's markup, unless the page has its own.
    """
    own = _NOTICE.search(page)
    if own and not _has(own[0].partition(">")[0] + ">", "hidden"):
        notice = own[0]
    page = re.sub(r"<(?:input|button)\b[^>]* autofocus[^>]*>", _drop_focus, _NOTICE.sub("", page))
    focused = notice.replace('<div id="error"', '<div id="error" tabindex="-1" autofocus', 1)
    form = _find_form(page, target, fields)
    if form is None:
        return re.sub(r"<main\b[^>]*>", lambda main: main[0] + focused, page, count=1)
    body = _fill(form["body"], fields)
    visible = [one for one in _CONTROL.finditer(body) if _get(one["tag"], "type") != "hidden"]
    names = (_get(one["tag"], "name") for one in visible if _is_typed_in(one))
    field = form_errors.find_field(error, {name: fields.get(name, ()) for name in names})
    control = next((one for one in visible if field and _get(one["tag"], "name") == field), None)
    body = _mark_invalid(body, control, notice) if control else focused + body
    return f"{_unfold(page[: form.start()])}{form['tag']}{body}</form>{page[form.end() :]}"


def _find_form(page: str, target: str, fields: Fields) -> re.Match[str] | None:
    """Of several forms with this action, return the one whose fields differ least."""

    def posts_to_target(form: re.Match[str]) -> bool:
        action = _get(form["tag"], "action").partition("?")[0]
        is_shown = not _has(form["tag"], "hidden")
        return is_shown and unquote(action or target) == unquote(target)

    def count_differences(form: re.Match[str]) -> int:
        tags = [one["tag"] for one in _CONTROL.finditer(form["body"])]
        hidden = (tag for tag in tags if _get(tag, "type") == "hidden")
        others = sum(_get(tag, "value") not in fields.get(_get(tag, "name"), ()) for tag in hidden)
        return others + len({_get(tag, "name") for tag in tags} ^ fields.keys())

    return min(filter(posts_to_target, _FORM.finditer(page)), key=count_differences, default=None)


def _fill(body: str, fields: Fields) -> str:
    # Such a form saves the difference from `shown`, and has merged it with the current boxes.
    merges_boxes = ' name="shown"' in body

    def fill(control: re.Match[str]) -> str:
        tag = control["tag"]
        values = fields.get(_get(tag, "name"), ())
        if _get(tag, "type") == "checkbox" and not merges_boxes:
            return _set(tag, checked=_get(tag, "value") in values)
        if not values or KEY_MARKER in values[-1]:
            return control[0]
        if control["element"] == "select":
            return f"{tag}{_select(control['body'], values[-1])}</select>"
        if control["element"] == "textarea":
            return f"{tag}{escape(values[-1])}</textarea>"
        return _set(tag, value=values[-1]) if _is_typed_in(control) else tag

    return _CONTROL.sub(fill, body)


def _select(options: str, chosen: str) -> str:
    def mark(option: re.Match[str]) -> str:
        tag, text = option.groups()
        value = _get(tag, "value") if _has(tag, "value") else unescape(text)
        return _set(tag, selected=value == chosen) + text

    return _OPTION.sub(mark, options)


def _mark_invalid(body: str, control: re.Match[str], notice: str) -> str:
    tag = _set(control["tag"], aria_invalid="true", aria_describedby="error", autofocus=True)
    rest, end, after = body[control.end("tag") :].partition("</label>")
    return f"{body[: control.start()]}{tag}{rest}{end}{notice}{after}"


def _unfold(before: str) -> str:
    """Open each `details` element that is still unclosed at the end of this markup."""
    unclosed: list[int] = []
    for tag in re.finditer(r"</?details\b", before):
        if tag[0] == "<details":
            unclosed.append(tag.end())
        else:
            unclosed.pop()
    for position in reversed(unclosed):
        before = f"{before[:position]} open{before[position:]}"
    return before


def _is_typed_in(control: re.Match[str]) -> bool:
    kind = _get(control["tag"], "type")
    return control["element"] != "select" and kind not in {"hidden", "checkbox", "file"}


def _drop_focus(tag: re.Match[str]) -> str:
    return _set(tag[0], autofocus=False)


def _read_attributes(tag: str) -> dict[str, str]:
    """Return each attribute's markup, by name."""
    return {one[1]: one[0] for one in re.finditer(r'\s([\w-]+)(?:="[^"]*")?', tag)}


def _has(tag: str, name: str) -> bool:
    return name in _read_attributes(tag)


def _get(tag: str, name: str) -> str:
    return unescape(_read_attributes(tag).get(name, "").partition("=")[2].strip('"'))


def _set(tag: str, **values: str | bool) -> str:
    """Set attributes, whose hyphens are given as underscores. False removes one."""
    attributes = _read_attributes(tag)
    for keyword, value in values.items():
        name = keyword.replace("_", "-")
        if isinstance(value, str):
            attributes[name] = f' {name}="{escape(value)}"'
        else:
            attributes[name] = f" {name}" if value else ""
    return f"{tag[:-1].split(maxsplit=1)[0]}{''.join(attributes.values())}>"
