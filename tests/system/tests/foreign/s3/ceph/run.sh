#!/usr/bin/env bash
# Runs Ceph's s3-tests on a new server: run.sh CHECKOUT eggsfs|minio|garage|seaweedfs [OPTIONS OF PYTEST]
# Writes SERVER.tsv and SERVER.log into the working directory. Needs root: all runs in a network namespace that has only loopback.
set -euo pipefail
[[ ${IS_ISOLATED:-} ]] || IS_ISOLATED=1 exec unshare --net "$0" "$@"
ip link set lo up
here=$(dirname "$(realpath "$0")") checkout=$(realpath "$1") server=$2 out=$PWD/$2
shift 2
data=$(mktemp -d)
cd "$data"
trap 'kill -9 $pid; wait; rm -rf "$data"' EXIT
port=9000 id=GK0123456789abcdef01234567 secret=5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70123
rm -f "$out.tsv"
unset "${!EGGS_@}" "${!AWS_@}" "${!XDG_@}"
export HOME=$data AWS_EC2_METADATA_DISABLED=true AWS_DEFAULT_REGION=us-east-1

start() {
    "$@" >"$out.log" 2>&1 &
    pid=$!
    curl --silent --output /dev/null --retry 120 --retry-delay 1 --retry-connrefused "http://127.0.0.1:$port"
}

case $server in
eggsfs)
    export EGGS_SHUCKLE=127.0.0.1:5000
    start eggsctl up --data data --listen $EGGS_SHUCKLE --s3=127.0.0.1:$port --s3-cors-origin '*'
    eggsctl user add tester --role admin >/dev/null
    eggsctl s3 key add tester >profile
    id=$(sed -n 's/^aws_access_key_id *= *//p' profile) secret=$(sed -n 's/^aws_secret_access_key *= *//p' profile)
    ;;
minio)
    MINIO_ROOT_USER=$id MINIO_ROOT_PASSWORD=$secret MINIO_BROWSER=off MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off \
        start minio server data --address 127.0.0.1:$port
    ;;
garage)
    export GARAGE_CONFIG_FILE=garage.toml RUST_LOG=warn
    printf '%s\n' "metadata_dir = 'meta'" "data_dir = 'data'" "replication_factor = 1" "rpc_bind_addr = '127.0.0.1:3901'" \
        "rpc_secret = '$secret'" "[s3_api]" "s3_region = 'us-east-1'" "api_bind_addr = '127.0.0.1:$port'" >garage.toml
    start garage server
    garage layout assign --zone=z --capacity=100G "$(garage node id --quiet | head -c 16)"
    garage layout apply --version=1
    garage key import --yes $id $secret
    garage key allow --create-bucket $id
    ;;
seaweedfs)
    AWS_ACCESS_KEY_ID=$id AWS_SECRET_ACCESS_KEY=$secret start weed -logtostderr=true server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 \
        -master.telemetry=false -master.volumeSizeLimitMB=100 -volume.max=2000 -filer -s3 -s3.port=$port
    ;;
esac >/dev/null

# All users of the suite are the same one. It tells them apart only to test ACLs and policies.
sed -e "s/^host = .*/host = 127.0.0.1/; s/^port = .*/port = $port/; s/^api_name = .*/api_name = us-east-1/" \
    -e "s/^access_key = .*/access_key = $id/; s|^secret_key = .*|secret_key = $secret|" "$checkout/s3tests.conf.SAMPLE" >s3tests.conf
S3TEST_CONF=s3tests.conf RESULTS=$out.tsv PYTHONPATH=$here:$checkout AWS_MAX_ATTEMPTS=1 \
    python3 -B -m pytest -p fair -p no:cacheprovider --quiet --tb=line --timeout 120 \
    -m 'not (lifecycle_expiration or lifecycle_transition or cloud_transition or cloud_restore or bucket_logging)' \
    "$checkout"/s3tests/functional/test_{s3,headers}.py "$@" || true
