"""`python -m broker.demo.reload` is the hook of a demo that an earlier release left running."""

import runpy

if __name__ == "__main__":
    runpy.run_module("broker.cli.demo.reload", run_name="__main__")
