# shellcheck shell=sh disable=SC2154
# The doors of the model test. The variables say who uses them.

E() { "$EGGSCTL" "$@"; }

with_secret() (
    unset EGGS_LOGIN_FILE
    E --shuckle "$DASHBOARD" "$@" --secret-file data/secret
)

above() { E mkdir -p "/${1%/*}"; }

stage() { E mkdir -p "/$1/a" "/$1/b/c" && E put "$new" "/$1/f" && E put "$new" "/$1/a/g"; }

s3() {
    url=http://$GATEWAY/$1
    shift
    curl -qsS --fail-with-body --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user "$KEY" \
        -H x-amz-content-sha256:UNSIGNED-PAYLOAD "$url" "$@"
}

element() { sed -n "s|.*<$1>\(.*\)</$1>.*|\1|p"; }

begin_upload() { s3 "$1?uploads=" -X POST | element UploadId; }

complete_upload() {
    part="<Part><PartNumber>1</PartNumber><ETag>$2</ETag></Part>"
    s3 "$1?uploadId=$upload" -H content-type:text/xml -d "<CompleteMultipartUpload>$part</CompleteMultipartUpload>"
}

multipart() {
    upload=$(begin_upload "$1")
    test -n "$upload"
    if s3 "$1?partNumber=1&uploadId=$upload" -T "$2"; then
        complete_upload "$1" "\"$(md5sum <"$2" | cut -c-32)\"" && return
    fi
    s3 "$1?uploadId=$upload" -X DELETE
    false
}

expire_prefix() {
    rule="<Rule><Status>Enabled</Status><Filter><Prefix>$2</Prefix></Filter><Expiration><Days>90</Days></Expiration></Rule>"
    s3 "$1?lifecycle=" -X PUT -H content-type:text/xml -d "<LifecycleConfiguration>$rule</LifecycleConfiguration>"
}

web() {
    method=$1 url=http://$DASHBOARD/api/v1/$2
    shift 2
    curl -qsS --fail-with-body --noproxy '*' -H "origin: http://$DASHBOARD" -H x-eggs-request:1 -H expect: -X "$method" "$url" "$@"
}

web_move() { web POST files/move --json "{\"moves\": [{\"from\": \"/$1\", \"to\": \"/$2\"}]}"; }

web_restore() { web POST files/restore --json "{\"path\": \"/$1\"}"; }

# Prints those of the files that another user can read.
readable() {
    # shellcheck disable=SC2016
    setpriv --reuid "$OTHER" --regid "$OTHER" --clear-groups sh -c 'for f; do true 2>/dev/null <"$M/$f" && echo "$f"; done; true' - "$@"
}

# The rest is for the cases.

fails() { ! "$@"; }

# Runs a command, and looks for a text in what it prints.
says() {
    text=$1
    shift
    (set +x; "$@" 2>&1) | tee /dev/stderr | grep -F -e "$text" >/dev/null
}

soon() {
    for _ in $(seq 120); do
        "$@" && return
        sleep 0.5
    done
    false
}

put() { head -c "${2:-9}" /dev/urandom | E put - "$1"; }

# Deletes the marker on top of a key.
undo() {
    marker=$(s3 "$1" -I | sed -n 's/^x-amz-version-id: \(\w*\).*/\1/p')
    s3 "$1?versionId=$marker" -X DELETE
}

copy_in_parts() {
    upload=$(begin_upload "$2")
    tag=$(s3 "$2?partNumber=1&uploadId=$upload" -X PUT -H "x-amz-copy-source:$1" | element ETag)
    complete_upload "$2" "$tag"
}
