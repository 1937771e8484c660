"""Usage: companion.py JSON-ARRAY PROGRAM [ARGUMENT...]

Becomes PROGRAM, and runs the command in the JSON array until PROGRAM exits. That command is detached from the process
tree, because the generator adds up the CPU time of all of a server's descendants. COMPANION_OF is PROGRAM's pid.
"""

import json
import os
import select
import signal
import subprocess
import sys

server = os.pidfd_open(os.getpid())
environment = os.environ | {"COMPANION_OF": str(os.getpid())}
if child := os.fork():
    os.waitpid(child, 0)
    os.execvp(sys.argv[2], sys.argv[2:])
if os.fork():
    os._exit(0)
os.setsid()
companion = subprocess.Popen(json.loads(sys.argv[1]), env=environment, start_new_session=True)
select.select([server], [], [])
os.killpg(companion.pid, signal.SIGKILL)
