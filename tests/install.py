"""Installs the checkout with one extra into this environment: with uv, or else pip.

``WALFERRY_UNPINNED=1`` takes the newest dependencies instead of ``constraints.txt``.
``WALFERRY_UNPINNED=beyond-bounds`` also ignores the upper bounds in ``pyproject.toml``.
"""

# ruff: noqa: T201
import ast
import importlib.util
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

# uv reads none of pip's settings. They are passed as variables, since a URL may hold a
# password.
VARIABLES = {
    "index-url": ["UV_INDEX_URL"],
    "extra-index-url": ["UV_EXTRA_INDEX_URL"],
    "trusted-host": ["UV_INSECURE_HOST"],
    "cert": ["SSL_CERT_FILE"],
    "client-cert": ["SSL_CLIENT_CERT"],
    "proxy": ["HTTP_PROXY", "HTTPS_PROXY"],
}


def pip_settings(listing):
    """Return what ``pip install`` uses, given the output of ``pip config list``."""
    pairs = [line.split("=", 1) for line in listing.splitlines() if "=" in line]
    return {
        name.removeprefix(section): ast.literal_eval(value).strip().replace("\n", " ")
        for section in ("global.", "install.", ":env:.")  # later ones take precedence
        for name, value in pairs
        if name.startswith(section)
    }


def uv_environment(settings):
    """Return the variables that give uv pip's indexes and certificates."""
    # pip trusts the system's certificates, and ignores a missing folder of wheels.
    found = {"UV_SYSTEM_CERTS": "true"}
    links = settings.get("find-links", "").split()
    if links := [one for one in links if "://" in one or Path(one).exists()]:
        found["UV_FIND_LINKS"] = ",".join(links)
    for option, names in VARIABLES.items():
        if settings.get(option):
            found |= dict.fromkeys(names, settings[option])
    return found


def settings_of(pip):
    """Ask pip for its settings."""
    listing = subprocess.check_output([*pip, "config", "list"], text=True, timeout=60)
    return pip_settings(listing)


def install_with_uv(pip, pins, target, *, compiles):
    """Return whether uv has installed the target."""
    settings = settings_of(pip)
    if "no-index" in settings:
        return False
    if not importlib.util.find_spec("uv") and subprocess.call(
        [*pip, "install", "--quiet", "--only-binary=uv", *pins, "uv"]
    ):
        return False
    command = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
    # uv would not notice a change to the C sources.
    command += ["--reinstall-package=walferry", *["--compile-bytecode"] * compiles]
    environment = os.environ | uv_environment(settings)
    return not subprocess.call([*command, *pins, *target], env=environment)


def new_environment(folder, python, *arguments):
    """Create a virtual environment, and run ``uv pip install`` in it."""
    uv = [sys.executable, "-m", "uv", "--quiet"]
    variables = os.environ | uv_environment(settings_of([sys.executable, "-m", "pip"]))
    for command in (
        ["venv", "--relocatable", "--allow-existing", "--python", python, folder],
        ["pip", "install", "--python", folder / "bin/python", *arguments],
    ):
        subprocess.run([*uv, *command], env=variables, check=True, timeout=240)


def pip_command(base_python):
    """Return this environment's pip, or until it has one, that of its base."""
    module = ["-m", "pip", "--disable-pip-version-check"]
    if importlib.util.find_spec("pip"):
        return [sys.executable, *module]
    return [base_python, *module, "--python", sys.executable]


def bounded(extras):
    """Return the dependencies that have an upper bound, without their versions."""
    versions = [one.partition(";")[0] for listed in extras.values() for one in listed]
    capped = [one for one in versions if re.search(r"<|==|~=", one)]
    return sorted({re.split(r"[<>=~! ]", one)[0] for one in capped})


def install(pip, pins, extra):
    target = ["pip", "-e", f".[{extra}]"]
    print(f"installing walferry[{extra}]", flush=True)
    # The demo imports few of the installed modules, and each only once.
    if install_with_uv(pip, pins, target, compiles=extra == "dev"):
        return 0
    print("uv cannot be used here; installing with pip, which is slower", flush=True)
    return subprocess.call([*pip, "install", *pins, *target])


def main(extra, base_python):
    project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    if extra not in extras:
        sinks = [one.removeprefix("demo-") for one in extras if one.startswith("demo-")]
        return f"walferry has no extra {extra}; SINK is one of {', '.join(sinks)}"
    unpinned, pip = os.environ.get("WALFERRY_UNPINNED"), pip_command(base_python)
    code = install(pip, [] if unpinned else ["-c", "constraints.txt"], extra)
    if code or unpinned != "beyond-bounds":
        return code
    # pip only warns of a conflict with an installed package.
    return subprocess.call([*pip, "install", "--upgrade", *bounded(extras)])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
