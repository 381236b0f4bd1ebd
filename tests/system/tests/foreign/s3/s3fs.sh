#!/usr/bin/env bash
# Works in the mount of s3fs at ./s3fs. s3fs moves and changes a file of over 25 MiB by a copy in parts.
set -euxo pipefail

head -c 26M /dev/urandom >large
mkdir -p s3fs/first/below
cp large s3fs/first/below/large
echo one >s3fs/first/small
echo two >>s3fs/first/small
ln -s small s3fs/first/link
chmod 600 s3fs/first/below/large
touch -d @1500000000 s3fs/first/below/large
mv s3fs/first s3fs/second

[[ $(ls s3fs) == second ]]
[[ $(stat -c '%a %Y' s3fs/second/below/large) == '600 1500000000' ]]
[[ $(cat s3fs/second/link) == $'one\ntwo' ]]
cmp large s3fs/second/below/large
rm -r s3fs/second
[[ -z $(ls -A s3fs) ]]
