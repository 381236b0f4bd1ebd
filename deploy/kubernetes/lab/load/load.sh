#!/usr/bin/env bash
# The writer or the reader ($1) of the directory $2. Each prints a line for every answer that it gets:
#
#   wrote MS NAME SUM, logged MS NAME, read MS NAME    a right answer, and how long it took
#   error WHAT                                         a call has failed, which some acts allow
#   wrong WHAT                                         a file is missing or has other contents, which no act allows
#
# Files are numbered, and the number decides the contents. The writer goes on only when a file is synced. So the reader
# knows, without being told, that every file but the last must be there and be whole.
set -u
directory=$2
trap exit TERM

contents() { seq "${1}000000" "${1}999999" | head -c $(($1 * 7919 % 262144 + 1)); }

now_ms() { echo $((${EPOCHREALTIME/./} / 1000)); }

complain() { # what was tried, what it said
    local kind=error
    [[ $2 != *'No such file'* ]] || kind=wrong
    echo "$kind $(date +%T) $1: ${2//$'\n'/ }"
}

write_file() { # number
    local began said
    began=$(now_ms)
    said=$(contents "$1" | dd "of=$directory/$1" bs=1M iflag=fullblock conv=fsync status=none 2>&1) || {
        complain "write $1" "$said"
        return 1
    }
    echo "wrote $(($(now_ms) - began)) $1 $(contents "$1" | md5sum | cut -c-32)"
}

# The log stays open on descriptor 3, and is opened again only after an error.
append() { # number
    local began said
    began=$(now_ms)
    [[ -L /proc/$$/fd/3 ]] || { exec 3>>"$directory/log"; } 2>/dev/null || return
    if said=$(dd conv=fsync status=none 2>&1 >&3 <<<"$1"); then
        echo "logged $(($(now_ms) - began)) $1"
    else
        complain "open log" "$said"
        { exec 3>&-; } 2>/dev/null
    fi
}

writer() {
    local number=1
    while sleep 1; do
        write_file $number || continue
        append $number
        number=$((number + 1))
    done
}

read_file() { # number
    local began said
    began=$(now_ms)
    if ! said=$(md5sum "$directory/$1" 2>&1); then
        complain "read $1" "$said"
    elif [[ ${said::32} == "$(contents "$1" | md5sum | cut -c-32)" ]]; then
        echo "read $(($(now_ms) - began)) $1"
    else
        echo "wrong $(date +%T) contents of $1"
    fi
}

# A cache would hide a missing host, so the reader prefers files that it has not read: the latest odd one, and an older even one.
reader() {
    local whole=0 names last count
    while sleep 1; do
        names=$(ls "$directory" 2>&1) || {
            complain list "$names"
            continue
        }
        read -r last count < <(sort -n <<<"$names" | awk '/^[0-9]+$/ { last = $1; count++ } END { print last + 0, count + 0 }')
        if ((last < whole || count != last)); then
            echo "wrong $(date +%T) list: $count files up to $last, after $whole were seen"
            continue
        fi
        whole=$((last - 1 > whole ? last - 1 : whole))
        ((whole >= 4)) || continue
        read_file $(((whole - 1) | 1))
        read_file $(((whole >> 2) * 2))
    done
}

"$1"
