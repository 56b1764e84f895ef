"""What a port's responses to the test certificates prove after a reload."""

import pytest

from workers.renewal import logic


@pytest.mark.parametrize(
    ("own", "newest", "always", "none", "state"),
    [
        (200, 400, 400, 400, "newest"),
        (200, 200, 400, 400, "old"),
        (200, 200, 200, 400, "none"),
        (200, 200, 200, 200, "open"),
        (403, 403, 403, 400, "shut"),
        (200, 403, 403, 400, "shut"),
        (502, 502, 502, 400, "shut"),
    ],
)
def test_only_an_admitted_certificate_counts_against_a_port(own, newest, always, none, state):
    statuses = {"own": own, "newest": newest, "always": always, "none": none}
    assert logic.infer_crl_after_reload(lambda which: f"HTTP/1.1 {statuses[which]}") == state
