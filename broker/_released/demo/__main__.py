"""`python -m broker.demo` runs the demo."""

import runpy

if __name__ == "__main__":
    runpy.run_module("broker.cli.demo", run_name="__main__")
