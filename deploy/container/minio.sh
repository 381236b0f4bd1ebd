#!/bin/sh
# Lets a compose file that was written for MinIO run this image (docs/start/from-minio.md). The image installs this script under
# three names: `minio` and `server` translate MinIO's command line and variables for `eggsctl up`, and `mc` is for health checks.
set -eu

NEWLINE='
'

note() { echo "eggsfs: $*" >&2; }
fail() { note "$@" && exit 2; }

case ${0##*/}:${1:-} in
mc:ready) exec curl --fail --silent --show-error --noproxy '*' http://127.0.0.1:9000/minio/health/cluster ;;
mc:*) fail "this image supports only \`mc ready\`: run mc from its own image" ;;
server:*) set -- server "$@" ;;
esac

# As in MinIO, the file has lines of NAME=VALUE that override the environment. It is never executed.
load_variables() { # file
    [ -f "$1" ] || fail "MINIO_CONFIG_ENV_FILE names $1, which is not a file"
    [ -r "$1" ] || fail "the user $(id -u) cannot read $1"
    lines=$(sed -E '1s/^\xef\xbb\xbf//; s/^[[:space:]]*(export[[:space:]]+)?//; s/[[:space:]]+$//' "$1")
    number=0
    while IFS= read -r line; do
        number=$((number + 1))
        name=${line%%=*} value=${line#*=}
        case $line in '' | '#'*) continue ;; esac
        case $name in "$line" | '' | *[!A-Za-z0-9_]*) fail "line $number of $1 is not NAME=VALUE" ;; esac
        case $value in \"*\" | \'*\') value=${value#?} && value=${value%?} ;; esac
        case $name in MINIO_*) export "$name=$value" ;; esac
    done <<END
$lines
END
}
# MinIO's image sets the variable to config.env, which need not exist.
variables=${MINIO_CONFIG_ENV_FILE:-config.env}
if [ "$variables" != config.env ] || [ -e "$variables" ]; then
    load_variables "$variables"
fi

address=${MINIO_ADDRESS:-:9000} certificates='' settings=${HOME:-}/.minio command='' volumes=''
while [ $# -gt 0 ]; do
    word=$1
    shift
    # Options may come before `server`, and may begin with one dash or two.
    case $word in
    -*) option=${word%%=*} && option=${option#-} && option=${option#-} ;;
    *)
        if [ -z "$command" ]; then command=$word; else volumes=$volumes$word$NEWLINE; fi
        continue
        ;;
    esac
    case $option in
    '' | quiet | q | json | anonymous | compat | no-compat | log-compress) continue ;;
    address | console-address | certs-dir | S | config-dir | C) ;;
    *-timeout | *-buf-size | log-* | memlimit | dns-cache-ttl | max-idle-conns-per-host) ;;
    *) fail "the option ${word%%=*} is not supported: run \`eggsctl up\` instead" ;;
    esac
    case $word in
    *=*) value=${word#*=} ;;
    *)
        [ $# -gt 0 ] || fail "$word needs a value"
        value=$1
        shift
        ;;
    esac
    case $option in
    address) address=$value ;;
    certs-dir | S) certificates=$value ;;
    config-dir | C) settings=$value ;;
    console-address) note "ignoring --$option: the dashboard replaces MinIO's console" ;;
    *) note "ignoring --$option" ;;
    esac
done
[ "$command" = server ] || fail "this image supports only \`minio server\`: use eggsctl for everything else"

# Prints each word of a list on its own line.
words() { echo "$1" | tr -s "${2:-}[:space:]" '[\n*]' | sed '/^$/d'; } # list, separators besides white space

# As in MinIO, these variables override the command line.
data=$(words "${MINIO_ARGS:-${MINIO_VOLUMES:-${MINIO_ENDPOINTS:-}}}")
data=${data:-${volumes%"$NEWLINE"}}
case $data in
'') fail "usage: server DIRECTORY [--address [HOST]:PORT]" ;;
*://* | *'{'*'...'*) fail "$data names several drives or hosts: run \`eggsctl up --disk\` or eggs-host instead" ;;
*"$NEWLINE"*) fail "only one data directory is supported: run \`eggsctl up --disk\` instead" ;;
esac
case $address in
:*) address=0.0.0.0$address ;;
localhost:*) address=127.0.0.1:${address#*:} ;;
esac

# Starting with an empty cluster would look as if all objects were lost.
[ ! -e "$data/.minio.sys" ] || fail "$data has MinIO's data, which EggsFS cannot open: use a new volume, and copy with \`eggsctl sync\`"
if ! mkdir -p "$data" || [ ! -w "$data" ]; then
    fail "the user $(id -u) cannot write to $data: change its owner, or run the container as root as MinIO does (user: \"0:0\")"
fi

# MinIO looks for a file with a relative name among Docker's secrets. A missing file is ignored if there is a value.
from_file_or() { # file, the file's default name in MinIO's image, value
    for file in "/run/secrets/${1:-$2}" "${1:-$2}"; do
        if [ -f "$file" ]; then
            grep -q '[^[:space:]]' "$file" || fail "the file $file is empty or unreadable"
            sed -z -E 's/^[[:space:]]+//; s/[[:space:]]+$//' "$file"
            return
        fi
    done
    [ -z "$1" ] || [ -n "$3" ] || fail "the file $1 does not exist"
    printf %s "$3"
}
if [ -z "${EGGS_S3_ACCESS_KEY:-}${EGGS_S3_ACCESS_KEY_FILE:-}${EGGS_S3_SECRET_KEY:-}${EGGS_S3_SECRET_KEY_FILE:-}" ]; then
    user=${MINIO_ROOT_USER:-${MINIO_ACCESS_KEY:-}}
    EGGS_S3_ACCESS_KEY=$(from_file_or "${MINIO_ROOT_USER_FILE:-${MINIO_ACCESS_KEY_FILE:-}}" access_key "$user")
    password=${MINIO_ROOT_PASSWORD:-${MINIO_SECRET_KEY:-}}
    EGGS_S3_SECRET_KEY=$(from_file_or "${MINIO_ROOT_PASSWORD_FILE:-${MINIO_SECRET_KEY_FILE:-}}" secret_key "$password")
    if [ -z "$EGGS_S3_ACCESS_KEY$EGGS_S3_SECRET_KEY" ]; then
        note "warning: using MinIO's default credentials minioadmin:minioadmin; set MINIO_ROOT_USER and MINIO_ROOT_PASSWORD"
        EGGS_S3_ACCESS_KEY=minioadmin EGGS_S3_SECRET_KEY=minioadmin
    elif [ -z "$EGGS_S3_ACCESS_KEY" ] || [ -z "$EGGS_S3_SECRET_KEY" ]; then
        fail "set both MINIO_ROOT_USER and MINIO_ROOT_PASSWORD"
    fi
    export EGGS_S3_ACCESS_KEY EGGS_S3_SECRET_KEY
fi

# Compose files create buckets with `mkdir /data/NAME`, or with the variable of Bitnami's image.
buckets=${EGGS_S3_BUCKETS:-}
for bucket in $(echo "${MINIO_DEFAULT_BUCKETS:-}" | tr ',;' '  '); do
    case $bucket in *:none) ;; *:*) note "warning: ignoring the policy in $bucket: use \`mc anonymous set download\`" ;; esac
    buckets=$buckets,${bucket%%:*}
done
for directory in "$data"/*/; do
    bucket=$(basename "$directory")
    echo "$bucket" | grep -Eq '^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$' || continue
    [ -z "$(ls -A "$directory")" ] || note "warning: the files in $directory are not objects: copy them with \`eggsctl put -r\`"
    buckets=$buckets,$bucket
done
export EGGS_S3_BUCKETS="$buckets"

for name in $(env | sed -n 's/^\(MINIO_\(KMS\|IDENTITY\|NOTIFY\)_[A-Z0-9_]*\)=.*/\1/p'); do
    note "warning: ignoring $name, because EggsFS does not have that feature"
done

is_origin() {
    case $1 in *'*'*'*'*) return 1 ;; esac
    echo "$1" | grep -Eq '^[[:alnum:]*.-]+://[][:alnum:]*._:[-]+/?$'
}

set -- --closed --data "$data/.eggsfs" --s3 "$address"
# MinIO allows every origin by default. It also starts with origins and domains that no request can match.
set -f
for origin in $(words "${MINIO_API_CORS_ALLOW_ORIGIN:-*}" ,); do
    # In MinIO, a leading star also matches the scheme.
    case $origin in '*' | *://*) ;; '*'*) origin=http://$origin,https://$origin ;; esac
    if [ "$origin" = '*' ] || is_origin "${origin%%,*}"; then
        set -- "$@" --s3-cors-origin "$origin"
    else
        note "warning: ignoring the origin $origin: it must look like https://app.example.com or *.example.com"
    fi
done
for domain in $(words "${MINIO_DOMAIN:-}" ,); do
    # The gateway ignores the port of a request's host.
    name=$(echo "$domain" | sed -E 's/\.?(:[0-9]+)?$//')
    if echo "$name" | grep -Eq '^([[:alnum:]-]+\.)*[0-9]*[[:alpha:]-][[:alnum:]-]*$'; then
        set -- "$@" --s3-domain "$name"
    else
        note "warning: ignoring $domain in MINIO_DOMAIN, because it is not a host name"
    fi
done
region=${MINIO_SITE_REGION:-${MINIO_REGION:-${MINIO_REGION_NAME:-}}}
[ -z "$region" ] || set -- "$@" --s3-region "$region"
certificates=${certificates:-$settings/certs}
if [ -f "$certificates/public.crt" ]; then
    set -- "$@" --s3-tls-certificate "$certificates/public.crt" --s3-tls-key "$certificates/private.key"
else
    set -- "$@" --s3-plain
fi
exec eggsctl up "$@"
