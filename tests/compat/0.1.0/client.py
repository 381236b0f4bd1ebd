"""A program as it was written for 0.1.0, when clusters had no logins: it stores a file, lists its directory and reads it back.

client.py HOST:PORT, with the address of a registry.
"""

import os
import sys

import grpc
from eggs.v1.common_pb2 import NewAttributes, RequestHeader
from eggs.v1.registry_pb2 import ClusterMap, Hello, RegistryRequest
from eggs.v1.registry_pb2_grpc import RegistryServiceStub
from eggs.v1.shard_pb2 import List, PutSmall, ShardRequest, Walk, Write, WriteOp
from eggs.v1.shard_pb2_grpc import ShardServiceStub

ROOT = 1 << 53
SHARD = 1  # The one that has the root.


def checked(reply):
    kind = reply.WhichOneof("result")
    if kind == "error":
        sys.exit(reply.error.message)
    return getattr(reply, kind)


registry = RegistryServiceStub(grpc.insecure_channel(sys.argv[1]))
header = RequestHeader(version=3)
header.cluster_id = checked(registry.Call(RegistryRequest(header=header, hello=Hello()), timeout=5)).cluster_id
cluster = checked(registry.Call(RegistryRequest(header=header, map=ClusterMap()), timeout=5))
leader = next(place.leader for place in cluster.groups if place.group == SHARD)
address = next(store.address for store in cluster.stores if store.id == leader)
shard = ShardServiceStub(grpc.insecure_channel(address))


def ask(**operation):
    return checked(shard.Call(ShardRequest(header=header, shard=SHARD, **operation), timeout=5))


header.session, header.sequence = int.from_bytes(os.urandom(8), "big") | 1, 1
put = PutSmall(directory=ROOT, name=b"greeting", bytes=b"hello", attributes=NewAttributes(mode=0o644))
file = checked(ask(write=Write(ops=[WriteOp(put_small=put)])).results[0]).inode
header.session, header.sequence = 0, 0
for entry in ask(list=List(directory=ROOT, want_attributes=True)).entries:
    print(entry.name.decode(), entry.attributes.size, entry.target == file)
found = ask(walk=Walk(start=ROOT, components=[b"greeting"], want_spans=True))
print(b"".join(span.inline for span in found.spans).decode())
