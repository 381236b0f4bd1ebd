# shellcheck shell=bash disable=SC2154 # api.sh sets the variables.
# Replaces outdated pods of hosts, one at a time and only when that takes no file away. Also keeps the login of the mounts valid.
# It remembers nothing, so it may be stopped at any time.

pods=/api/v1/namespaces/$NAMESPACE/pods
# The name of the mounts' user in the cluster.
user=kubernetes-nodes

# Prints why a running host must stay, or evicts it. An eviction obeys the disruption budget, so it cannot coincide with a node's drain.
evict() { # pod
    local why
    # A host that has never joined has no files. Its exit code would not do, because every wrong usage has the same.
    if ! why=$(eggsctl host may-stop "$1" 2>&1) && [[ $why != *"$1: no such host"* ]]; then
        echo "$1 is outdated, and must wait: $why"
        return 1
    fi
    if ! why=$(api POST "$pods/$1/eviction" \
        "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}" 2>&1); then
        echo "$1 is outdated, and must wait until all other hosts are ready: $why"
        return 1
    fi
    echo "$1 was outdated, and restarts"
}

replace_one_host() {
    local set revision number pod running=()
    set=$(api GET "$hosts") || return
    revision=$(field "$set" status updateRevision)
    [[ $revision && $(field "$set" status observedGeneration) == "$(field "$set" metadata generation)" ]] || return
    for ((number = $(field "$set" spec replicas) - 1; number >= 0; number--)); do
        pod=$(api GET "$pods/$NAME-$number") || return
        [[ $pod != *"\"controller-revision-hash\": \"$revision\""* && ! $(field "$pod" metadata deletionTimestamp) ]] || continue
        if [[ $pod == *'"running": {'* ]]; then
            running+=("$NAME-$number")
        else
            # It serves nothing, and the new version may be what mends it. The precondition fails if it has started meanwhile.
            api DELETE "$pods/$NAME-$number" \
                "{\"preconditions\": {\"resourceVersion\": \"$(field "$pod" metadata resourceVersion)\"}}" >/dev/null &&
                echo "$NAME-$number was outdated and did not run, and restarts"
            return
        fi
    done
    for pod in "${running[@]}"; do
        if evict "$pod"; then return; fi
    done
}

# Extracts the login of a Secret into a file, and succeeds unless the login is missing or the cluster refuses it.
has_login() { # secret
    field "$1" data login | base64 -d >"$private/login"
    [[ -s $private/login ]] || return
    # Only a refusal counts: a cluster that does not answer says nothing about the login.
    [[ $(env -u EGGS_SECRET_FILE EGGS_LOGIN_FILE="$private/login" eggsctl stat / 2>&1) != *'does not accept the login'* ]]
}

keep_login() {
    local path=/api/v1/namespaces/$NAMESPACE/secrets/$LOGIN_SECRET secret spare login
    secret=$(api GET "$path") || return
    if has_login "$secret"; then return; fi
    # Helm's --force empties the Secret. A new login would revoke the one that the running mounts use, so restore the chart's copy.
    if ! spare=$(api GET "$path-spare" 2>&1) && [[ $spare != *'error: 404'* ]]; then
        echo "$spare"
        return
    fi
    if has_login "$spare"; then
        api PATCH "$path" "{\"data\": {\"login\": \"$(field "$spare" data login)\"}}" >/dev/null && echo "the login of the mounts is restored"
        return
    fi
    eggsctl user rm "$user" >/dev/null 2>&1
    login=$(eggsctl user add "$user" --role writer 2>"$private/error") || { cat "$private/error" && return; }
    api PATCH "$path" "{\"data\": {\"login\": \"$(base64 -w0 <<<"$login")\"}}" >/dev/null && echo "the mounts have a new login"
}

eggsctl host may-stop --help >/dev/null || { echo "the image is older than the chart" >&2 && exit 1; }
trap exit TERM
before=
for ((round = 0; round != ${ROUNDS:--1}; round++)); do
    said=$(
        exec 2>&1
        replace_one_host
        [[ ! ${LOGIN_SECRET:-} ]] || keep_login
    )
    [[ ! $said || $said == "$before" ]] || echo "$said"
    before=$said
    sleep "${PAUSE_SECONDS:-5}"
done
