//! Reads, writes and verifies file contents and the blocks that store them.

pub(crate) mod blocks;
pub(crate) mod blocks_many;
pub(crate) mod blocks_together;
pub(crate) mod buffers;
pub(crate) mod cached;
pub(crate) mod damage;
pub(crate) mod eden;
pub(crate) mod explain;
pub(crate) mod extra_memory;
pub(crate) mod fetching;
pub(crate) mod from_peers;
pub(crate) mod hard_link;
pub(crate) mod home;
pub(crate) mod local_file;
pub(crate) mod new_entry;
pub(crate) mod probes;
pub(crate) mod put_many;
pub(crate) mod read_many;
pub(crate) mod reader;
pub(crate) mod reserving;
pub(crate) mod resolver;
pub(crate) mod span_reader;
pub(crate) mod span_writer;
pub(crate) mod unpublished;
pub(crate) mod verify;
pub(crate) mod writer;
