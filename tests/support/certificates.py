"""Creates certificates and revocation lists for TLS tests, using openssl."""

import subprocess
import tempfile
from pathlib import Path

P256 = ("ec", "-pkeyopt", "ec_paramgen_curve:P-256")


def certificate(
    home: Path, name: str, *,
    is_authority: bool = False, signer: tuple[Path, Path] | None = None, host: str = "localhost", key_type: tuple[str, ...] = P256,
) -> tuple[Path, Path]:
    """Returns the paths of a new certificate for `host` and its key. It is self-signed unless `signer` is given."""
    cert, key = home / f"{name}.pem", home / f"{name}.key"
    command = ["openssl", "req", "-x509", "-newkey", *key_type, "-nodes", "-days", "2"]
    command += ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{host},IP:127.0.0.1"]
    command += ["-addext", f"basicConstraints=critical,CA:{'TRUE' if is_authority else 'FALSE'}"]
    command += ["-CA", signer[0], "-CAkey", signer[1]] if signer else []
    subprocess.run([*command, "-keyout", key, "-out", cert], check=True, capture_output=True)
    return cert, key


def revocation(signer: tuple[Path, Path], cert: Path, distribution_point: str = "") -> str:
    """Returns a PEM CRL in which `signer` revokes `cert`, optionally with an issuing distribution point."""
    config = "[own]\ndatabase = index\ncrlnumber = number\n"
    if distribution_point:
        config += f"crl_extensions = more\n[more]\nissuingDistributionPoint = critical, fullname:URI:{distribution_point}\n"
    with tempfile.TemporaryDirectory() as home:
        for name, text in ("index", ""), ("number", "01"), ("config", config):
            Path(home, name).write_text(text)
        command = ["openssl", "ca", "-config", "config", "-name", "own", "-md", "sha256", "-cert", signer[0], "-keyfile", signer[1]]
        subprocess.run([*command, "-revoke", cert], cwd=home, check=True, capture_output=True)
        return subprocess.run([*command, "-gencrl", "-crldays", "1"], cwd=home, check=True, capture_output=True, text=True).stdout
