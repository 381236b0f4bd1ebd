#!/bin/sh
# For each rule of a preset, a script that breaks on it and one that does not: rules.sh RULE wrong|right, under `eggsctl chaos run`.
# Both pass on a disk.
# shellcheck disable=SC2317 # The last line calls one of the functions.
set -eu
a=$CHAOS_MOUNT_1 b=$CHAOS_MOUNT_2

has() { [ "$(cat "$1" 2>/dev/null)" = "$2" ]; }
until_it() { until "$@"; do sleep 0.02; done; }
# Makes a file that both clients have seen.
both_know() {
    echo "$2" >"$a/$1"
    until_it has "$b/$1" "$2"
}

write_delay() {
    both_know f old
    echo new >"$a/f"
    $1 has "$b/f" new
}
write_delay_wrong() { write_delay ''; }
write_delay_right() { write_delay until_it; }

rename_delay() {
    both_know f one
    mv "$a/f" "$a/g"
    $1 test -e "$b/g"
}
rename_delay_wrong() { rename_delay ''; }
rename_delay_right() { rename_delay until_it; }

meta_ttl() {
    ls "$b"
    : >"$a/f"
    $1 is_listed
}
is_listed() { [ "$(ls "$b")" = f ]; }
meta_ttl_wrong() { meta_ttl ''; }
meta_ttl_right() { meta_ttl until_it; }

drop_prob_wrong() { for n in 1 2 3 4 5 6 7 8; do mkdir "$a/$n"; done; }
drop_prob_right() { for n in 1 2 3 4 5 6 7 8; do until_it mkdir "$a/$n"; done; }

# Close-to-open, the writer's half.
close_wrong() {
    exec >"$a/f"
    echo new
    read -r line <"$b/f"
    [ "$line" = new ]
}
close_right() {
    echo new >"$a/f"
    read -r line <"$b/f"
    [ "$line" = new ]
}

# Close-to-open, the reader's half.
open_wrong() {
    both_know f old
    exec 3<"$b/f"
    echo new >"$a/f"
    read -r line <&3
    [ "$line" = new ]
}
open_right() {
    both_know f old
    echo new >"$a/f"
    has "$b/f" new
}

attributes_wrong() {
    both_know f one
    echo longer >"$a/f"
    [ "$(stat -c %s "$b/f")" = 7 ]
}
attributes_right() {
    both_know f one
    echo longer >"$a/f"
    [ "$(wc -c <"$b/f")" = 7 ]
}

directories() {
    mkdir "$a/current" "$a/next"
    both_know current/f old
    echo new >"$a/next/f"
    mv "$a/current" "$a/former"
    mv "$a/next" "$a/current"
    $1 "$b"
    has "$b/current/f" new
}
directories_wrong() { directories :; }
directories_right() { directories ls; }

missing_names() {
    [ ! -e "$b/f" ]
    : >"$a/f"
    $1 "$b"
    [ -e "$b/f" ]
}
missing_names_wrong() { missing_names :; }
missing_names_right() { missing_names ls; }

replace() {
    echo new >"$a/next"
    mv "$a/next" "$a/f"
}
estale_wrong() {
    both_know f old
    exec 3<"$b/f"
    replace
    cat <&3
}
estale_right() {
    both_know f old
    replace
    has "$b/f" new
}

silly_rename() {
    mkdir "$a/d"
    exec 3>"$a/d/f"
    rm "$a/d/f"
    $1
    rmdir "$a/d"
}
close_3() { exec 3>&-; }
silly_rename_wrong() { silly_rename :; }
silly_rename_right() { silly_rename close_3; }

# Both clients have the file open, as two loggers do.
appends() {
    exec 3>>"$a/log" 4>>"$b/log"
    for line in one two; do
        $1 3 "a $line"
        $1 4 "b $line"
    done
    [ "$(wc -l <"$CHAOS_BACKING/log")" = 4 ]
}
append() { echo "$2" >&"$1"; }
append_locked() { flock "$1" && append "$@" && flock -u "$1"; }
appends_wrong() { appends append; }
appends_right() { appends append_locked; }

# The shell looks at what its write returns, and `dd` also at its close.
write_errors_wrong() {
    for n in 1 2 3 4; do
        until echo whole >"$a/$n"; do :; done
        has "$a/$n" whole
    done
}
write_errors_right() {
    for n in 1 2 3 4; do
        until echo whole | dd of="$a/$n"; do :; done
        has "$a/$n" whole
    done
}

# A lock refreshes its own file, and no other.
locks() {
    both_know f old
    exec 3<"$b/f" 4<"$a/f" 5>"$a/lock" 6>"$b/lock"
    flock "$1" && echo new >"$a/f" && flock -u "$1"
    flock "$2"
    read -r line <&3
    [ "$line" = new ]
}
locks_wrong() { locks 5 6; }
locks_right() { locks 4 3; }

nocto_wrong() { open_right; }
nocto_right() { locks_right; }

nolock_wrong() {
    exec 3>"$a/lock" 4>"$b/lock"
    flock 3
    ! flock -n 4
}
nolock_right() {
    mkdir "$a/lock"
    ! mkdir "$b/lock" && rmdir "$a/lock" && mkdir "$b/lock"
}

# A `mkdir` that has failed may have made its directory.
soft() { (cd "$a" && seq 100 | xargs mkdir); }
soft_wrong() { soft || [ "$(find "$a" -mindepth 1 | wc -l)" -lt 100 ]; }
soft_right() { soft || [ "$(find "$a" -mindepth 1 | wc -l)" = 100 ]; }

"$1_$2"
