"""`python -m broker.demo.app` runs the demo's sample service."""

import runpy

if __name__ == "__main__":
    runpy.run_module("broker.cli.demo.app", run_name="__main__")
