# shellcheck shell=bash
# Docker Compose: the mount restarts, is killed, and is down with all the rest. No write goes to the machine's disk meanwhile.
compose() { on docker env EGGS_IMAGE=eggsfs:new docker-compose --file /lab/deploy/container/compose.yaml "$@" 2>>"$LOGS/compose.log"; }
up() { compose up --wait --pull never --no-build; }
load_output() { on docker docker logs "$1" 2>&1; }
remove_load() { on docker docker rm --force writer reader &>/dev/null; }

compose down --volumes
up
within 10 on docker mkdir /mnt/eggsfs/files/load
for role in writer reader; do
    on docker docker run --detach --name $role --user 0 --network none --volume /mnt/eggsfs:/eggsfs:rslave \
        --volume "$LAB/load/load.sh:/load.sh:ro" eggsfs:new /load.sh $role /eggsfs/files/load >/dev/null
done
load_goes_on

compose restart mount
load_goes_on
say "the mount has restarted"
compose kill mount
up
load_goes_on
say "the mount was killed"

compose down
refused 'not connected' on docker ls /mnt/eggsfs/files
refused 'not connected' on docker touch /mnt/eggsfs/files/below
up
load_goes_on
judge_answers 'not connected|connection abort|Input/output error|open log'
remove_load

compose exec -T eggs1 eggsctl get -r /load /var/lib/eggsfs/copy >/dev/null
compose cp eggs1:/var/lib/eggsfs/copy /lab/run/copy
judge_copy /lab/run/copy
compose down --volumes
