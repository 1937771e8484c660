"""Runs each fuzz target for FUZZ_SECONDS. `cargo xtask test fuzz` builds the targets first."""

import os
import subprocess

import pytest

from support.settings import REPOSITORY, size

FUZZ = REPOSITORY / "fuzz"
SECONDS = size("FUZZ_SECONDS", short=3, full=10)


@pytest.mark.timeout(SECONDS + 900)
@pytest.mark.parametrize("target", sorted(path.stem for path in FUZZ.glob("fuzz_targets/*.rs")))
def test_target_does_not_crash(target):
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    corpus, artifacts = FUZZ / "corpus" / target, FUZZ / "artifacts" / target
    for directory in corpus, artifacts:
        directory.mkdir(parents=True, exist_ok=True)
    command = [FUZZ / "target" / host / "release" / target, corpus, FUZZ / "seeds" / target]
    command += [f"-artifact_prefix={artifacts}/", f"-dict={FUZZ / 'json.dict'}", f"-max_total_time={SECONDS}"]
    command += ["-rss_limit_mb=4096", "-print_final_stats=1"]
    asan_options = ":".join(filter(None, [os.environ.get("ASAN_OPTIONS"), "detect_odr_violation=0"]))
    subprocess.run(command, cwd=REPOSITORY, env=os.environ | {"ASAN_OPTIONS": asan_options}, check=True)
