"""`python -m broker.deploy` is the root helper. Units name it so, which any release can run."""

import runpy

if __name__ == "__main__":
    runpy.run_module("broker.common.deploy", run_name="__main__")
