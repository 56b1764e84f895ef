"""`python -m broker.cli.demo`: run the demo without the rest of the CLI."""

import sys

from broker.cli.demo import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
