//! Encodes and decodes messages with code that is compiled once.
//!
//! The methods of [`prost::Message`] are generic over the buffer, and the compiler instantiates generic code
//! again in each crate that calls it. For the messages here, that would add up to 400 KB per crate. The
//! methods of [`Message`] have the same names but fixed buffer types, so their code is only in this crate.
//!
//! Two kinds of messages are not in the list below. gRPC encodes and decodes requests and replies with
//! `codec.rs`. Messages between stores are known only to the consensus crate, which uses prost's methods to
//! write them directly into its frames.

use bytes::Bytes;
use prost::DecodeError;

use crate::pb;

/// A message that is encoded, decoded or measured on its own, and not only as a part of another one.
pub trait Message: Default {
    /// Decodes a message. Fields of type `Bytes` share the buffer, so they keep all of it in memory.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid message of this type.
    fn decode(bytes: Bytes) -> Result<Self, DecodeError>;

    /// Decodes a message from a copy of the bytes. The fields share the copy.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid message of this type.
    fn decode_slice(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(Bytes::copy_from_slice(bytes))
    }

    fn encode_to_vec(&self) -> Vec<u8>;

    /// The length of the encoded message in bytes.
    fn encoded_len(&self) -> usize;
}

// If a method was inlined, the caller's crate would compile the generic code that it calls. So the methods
// are never inlined.
macro_rules! messages {
    ($($name:ident)*) => {$(
        impl Message for pb::$name {
            #[inline(never)]
            fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                prost::Message::decode(bytes)
            }

            #[inline(never)]
            fn encode_to_vec(&self) -> Vec<u8> {
                prost::Message::encode_to_vec(self)
            }

            #[inline(never)]
            fn encoded_len(&self) -> usize {
                prost::Message::encoded_len(self)
            }
        }
    )*};
}

messages! {
    // Log entries, and the replies of the state machines.
    LogEntry ShardCommand CrossdirCommand BeginTransaction RegistryCommand
    WriteReply TransactionAccepted RegistryReply Error

    // Files of backups.
    BackupManifest BackupRecord

    // The journal of a mount.
    JournalOwner JournalRecord

    // Rows of all groups, of shards, of the coordinator and of the registry.
    AppliedRow Membership SessionRow
    ArchivedXattrsRow
    BlockCountRow DeadEdgeRow DirectoryRow Done EdenRow EdgeRow FileRow KeptRow PastAttributesRow ShardMetaRow Span TransactionRow
    LeaseRow LocksRow KeyRow ChangedRow ChildRow
    DiskDomains SpanCountRow
    LoanRow MarkRow PiecesRow WaitingRow
    CrossdirMetaRow CrossdirSessionRow CrossdirTransactionRow
    BlockServiceRow ClockNote DamageRow Export GroupRow Handover InvitationRow Job Pin RegistryMetaRow StoreRow UserRow
    AccessKey Area AuditEntry BackupSettings ClusterEvent Sample ShareLink UserGroup

    // Tokens that users copy and paste.
    Invitation Login

    // Requests, and parts of requests and replies, whose encoded length is measured.
    EdenFile Entry MoreAttributes Opened ShardRequest Steps Write

    // Other messages that are sent inside an `Envelope`, on a stream that carries many calls.
    ShardReply FetchBlocksRequest FetchBlocksReply WriteBlocksRequest WriteBlocksReply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_fields_share_the_input_buffer() {
        let xattr = pb::ExtendedAttribute { name: "user.a".into(), value: vec![7; 100].into() };
        let row = pb::DirectoryRow { owner: 1, xattrs: vec![xattr.clone(), xattr], ..Default::default() };
        let bytes = Bytes::from(row.encode_to_vec());
        assert_eq!(bytes.len(), row.encoded_len());
        let decoded = pb::DirectoryRow::decode(bytes.clone()).unwrap();
        assert_eq!(decoded, row);
        for xattr in &decoded.xattrs {
            assert!(bytes.as_ptr_range().contains(&xattr.name.as_ptr()));
            assert!(bytes.as_ptr_range().contains(&xattr.value.as_ptr()));
        }
        assert_eq!(pb::DirectoryRow::decode_slice(&bytes).unwrap(), row);
        assert!(pb::DirectoryRow::decode_slice(&bytes[..bytes.len() - 1]).is_err());
    }
}
