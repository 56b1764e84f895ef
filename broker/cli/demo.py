"""`python -m broker.cli.demo`: another name for `python -m broker.demo`, which scripts use."""

import runpy

if __name__ == "__main__":
    runpy.run_module("broker.demo", run_name="__main__")
