"""Downloads the Autobahn test suite from PyPI and translates its Python 2 case files to Python 3.

The translation is a list of text substitutions and does not change what a case checks. Python 2 byte strings become
strings of the code points 0 to 255, which test_autobahn.py converts to and from bytes.
"""

import hashlib
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

VERSION = "25.10.1"
SHA256 = "b083d6e15330fc16f3e5f0975cce2b15f21bfa0c6db09547316b1852c6dbd6df"
SHIM = '''"""binascii and the UTF-8 validator for strings of code points 0 to 255."""

import binascii

from autobahn.websocket.utf8validator import Utf8Validator as _Utf8Validator


def octets(value):
    return value if isinstance(value, bytes) else value.encode("latin-1")


def b2a_hex(value):
    return binascii.b2a_hex(octets(value)).decode()


class Utf8Validator(_Utf8Validator):
    def validate(self, value):
        return super().validate(octets(value))
'''
RULES = [
    (r"^#.*coding[:=].*$", "", re.MULTILINE),
    (r"^(\s*)print$", r"\1print()", re.MULTILINE),
    (r"^(\s*)print (.*)$", r"\1print(\2)", re.MULTILINE),
    (r"\bxrange\(", "range(", 0),
    (r"\bunichr\(", "chr(", 0),
    (r"\bimport binascii\b", "import python2 as binascii", 0),
    (r"\bfrom autobahn\.websocket\.utf8validator import", "from python2 import", 0),
    (r"\(object, Case, \)", "(Case,)", 0),
    # The suite's only division, which is an integer division.
    (r" / self\.p\.autoFragmentSize", " // self.p.autoFragmentSize", 0),
]
# Cases removed from the list: 12.* and 13.* test compression, and the suite itself disables 9.9.1.
EXCLUDED_CASES = re.compile(r"^.*[cC]ase(1[23]_|9_9_1).*$\n?", re.MULTILINE)


def translate(text: str) -> str:
    for pattern, replacement, flags in RULES:
        text = re.sub(pattern, replacement, text, flags=flags)
    return text


def download(into: Path) -> Path:
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", ":all:"]
    subprocess.run([*command, "--dest", str(into), f"autobahntestsuite=={VERSION}"], check=True)
    (archive,) = into.glob("autobahntestsuite-*.tar.gz")
    found = hashlib.sha256(archive.read_bytes()).hexdigest()
    if found != SHA256:
        raise RuntimeError(f"{archive.name} has sha256 {found}, expected {SHA256}")
    return archive


def prepare(cache: Path) -> Path:
    """Returns the directory of the translated case files, creating it on first use."""
    home = cache / f"autobahn-{VERSION}"
    if (home / "cases.py").exists():
        return home
    home.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        with tarfile.open(download(Path(scratch))) as archive:
            for member in archive.getmembers():
                path = Path(member.name)
                if path.parent.name != "case" or path.suffix != ".py" or not member.isfile():
                    continue
                text = translate(archive.extractfile(member).read().decode("latin-1"))
                if path.stem == "__init__":
                    text, path = EXCLUDED_CASES.sub("", text), Path("cases.py")
                target = home / path.name
                target.with_suffix(".part").write_text(text, encoding="utf-8")
                target.with_suffix(".part").rename(target)
    (home / "python2.py").write_text(SHIM)
    return home
