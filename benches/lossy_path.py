#!/usr/bin/env python3
"""Runs one upload of `cargo bench --bench wan` for 15 s, in pieces of 1 MiB.

    benches/lossy_path.py [MBIT RTT_MS LOSS_PERCENT [PROGRAM]]     the default is 100 40 1

PROGRAM is that benchmark, if it is already built.
"""

import os, sys

mbit, rtt_ms, loss_percent = sys.argv[1:4] or ["100", "40", "1"]
command = sys.argv[4:] or "cargo bench --bench wan --".split()
command += [f"upload,{loss_percent}", "--mbit", mbit, "--rtt", rtt_ms]
command += "--piece 1048576 --rounds 1 --seconds 15".split()
os.execvp(command[0], command)
