#!/bin/sh
# Client a writes and renames a file. Each row shows the backing and both clients, whenever one of them has changed.
set -eu
a=$CHAOS_MOUNT_1 b=$CHAOS_MOUNT_2

row() { printf '%6s  %-18s %-12s %-12s %-12s %s\n' "$@"; }
milliseconds() { echo $(($(date +%s%N) / 1000000)); }

view() {
    seen=
    for file in "$1"/*; do
        [ -e "$file" ] && seen="$seen${file##*/}=$(cat "$file" 2>/dev/null || true) "
    done
    echo "${seen:-(empty)}"
}

# Prints rows until b sees the truth.
watch() {
    event=$1 last=
    while :; do
        late=$(view "$b") truth=$(view "$CHAOS_BACKING")
        if [ "$late" != "$last" ]; then
            note=
            [ "$late" = "$truth" ] || note='<- stale'
            row $(($(milliseconds) - began)) "$event" "$truth" "$(view "$a")" "$late" "$note"
        fi
        [ "$late" != "$truth" ] || return 0
        event='' last=$late
        sleep 0.1
    done
}

echo 'Two clients of one folder. A client sees its own changes at once, and those of the other one late.'
echo
row ms 'a does' backing 'a sees' 'b sees' ''
began=$(milliseconds)
watch nothing
echo one >"$a/draft"
watch 'echo one >draft'
echo two >"$a/draft"
watch 'echo two >draft'
mv "$a/draft" "$a/final"
watch 'mv draft final'
