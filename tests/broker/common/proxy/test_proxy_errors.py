"""What a proxy's program says when it fails."""

from subprocess import CompletedProcess

import pytest

from broker.common.proxy import process


def test_error_of_nginx_has_neither_time_nor_process(monkeypatch):
    line = '2027/01/10 13:00:01 [emerg] 812#812: unknown directive "x" in /etc/nginx/a.conf:1'
    monkeypatch.setattr(process.tools, "run", lambda *_: CompletedProcess([], 1, "", line))
    with pytest.raises(process.ProxyError) as raised:
        process._run(["nginx", "-T"])
    assert raised.value.detail == '[emerg] unknown directive "x" in /etc/nginx/a.conf:1'
