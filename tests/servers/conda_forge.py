"""Programs from conda-forge; run as a module, it prints a package's ``bin`` folder."""

import sys

from cdc.local.conda_forge import programs

if __name__ == "__main__":
    sys.stdout.write(f"{programs(*sys.argv[1:])}\n")
