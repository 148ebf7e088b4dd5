#!/usr/bin/env bash
# Makes top.svg: runs `distribute top` against the demo cluster, and converts its screen. Needs tmux and Python.
#
#   docs/images/top.sh
cd "$(dirname "$0")/../.."
. tests/scripts/common/cluster.sh
cargo build --quiet --locked --package distribute-cli --bins --examples
built=${CARGO_TARGET_DIR:-target}/debug

"$built/examples/demo" --cookie-file "$work/cookie" >"$work/demo.log" &
pid[demo]=$!
within 60 "the cluster starts" test -s "$work/demo.log"
terminal() { tmux -u -f /dev/null -S "$work/tmux" "$@"; }
terminal new-session -d -x 150 -y 26 "$built/distribute" top --interval 1 -n "$(cat "$work/demo.log")" -c "$work/cookie"
sleep 50 # fills the sparklines
terminal capture-pane -e -p >"$work/screen"
terminal kill-server

python3 - "$work/screen" >docs/images/top.svg <<'END'
import html, re, sys

COLORS = {1: "#e06c75", 2: "#98c379", 3: "#e5c07b", 6: "#56b6c2"}
print('<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 1289 488">')
print('<rect width="1289" height="488" rx="6" fill="#1e2127"/>')
print('<g font-family="DejaVu Sans Mono, Menlo, Consolas, monospace" font-size="14" fill="#d7dae0">')
color, modes = None, set()
for row, line in enumerate(open(sys.argv[1], encoding="utf-8")):
    spans, is_selected = "", False
    for codes, text in re.findall(r"\x1b\[([\d;]*)m|([^\x1b\n]+)", line):
        for code in re.findall(r"38;5;\d+|\d+", codes):
            if code == "0":
                color, modes = None, set()
            elif code.startswith("3"):
                color = COLORS.get(int(code[-1]))
            else:
                modes.add(code)
        if text:
            is_selected |= "7" in modes
            fill = color or ("#8b929e" if "2" in modes else None)
            style = (f' fill="{fill}"' if fill else "") + (' font-weight="bold"' if "1" in modes else "")
            spans += f"<tspan{style}>{html.escape(text)}</tspan>"
    if is_selected:
        print(f'<rect x="8" y="{row * 18 + 10}" width="1273" height="18" fill="#3e4451"/>')
    print(f'<text x="12" y="{row * 18 + 24}" xml:space="preserve">{spans}</text>')
print("</g>\n</svg>")
END
