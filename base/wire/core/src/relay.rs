//! Request forwarding, by which a replica helps a client that cannot reach the leader (CL-18).
//!
//! The replica first handles the request like any other: it checks version, cluster and caller, and answers
//! whatever any replica can answer. The request is forwarded to the leader only if the result is "not the
//! leader". The copy has the same session and sequence, so the leader sees it as one more retry (CL-10), and
//! the replica keeps no durable state.

use eggs_proto::pb::{crossdir_reply, registry_reply, shard_reply};
use eggs_proto::{CrossdirError, GroupId, RegistryError, ServiceError, ShardError, ShardId, StoreId, pb};

/// A request to a replicated group.
pub trait Request: Clone {
    type Reply;

    fn header(&mut self) -> Option<&mut pb::RequestHeader>;
    /// Returns the target group, or `None` if the request names no existing group.
    fn group(&self) -> Option<GroupId>;
    fn reply_header(reply: &mut Self::Reply) -> &mut Option<pb::ReplyHeader>;
    /// Returns whether the replica refused the request only because it is not the leader.
    fn needs_leader(reply: &Self::Reply) -> bool;
}

/// Returns the group whose leader should get the request, if the client asked for forwarding. Clears the
/// forwarding flag, so that the request takes at most one hop.
pub fn take_wish(request: &mut impl Request) -> Option<GroupId> {
    let is_wished = std::mem::take(&mut request.header()?.pass_on);
    request.group().filter(|_| is_wished)
}

/// Returns the copy of a request to forward to the leader.
pub fn onward<R: Request>(request: &R) -> R {
    let mut copy = request.clone();
    if let Some(header) = copy.header() {
        header.passed_on = true;
    }
    copy
}

/// Marks the leader's reply as forwarded, so that the client does not mistake the forwarding replica for the
/// leader.
pub fn back<R: Request>(mut reply: R::Reply, leader: StoreId) -> R::Reply {
    R::reply_header(&mut reply).get_or_insert_default().passed_to = leader.0;
    reply
}

macro_rules! request {
    ($request:ident, $reply:ident, $result:ident, $error:ident, $group:expr) => {
        impl Request for pb::$request {
            type Reply = pb::$reply;

            fn header(&mut self) -> Option<&mut pb::RequestHeader> {
                self.header.as_mut()
            }

            fn group(&self) -> Option<GroupId> {
                $group(self)
            }

            fn reply_header(reply: &mut pb::$reply) -> &mut Option<pb::ReplyHeader> {
                &mut reply.header
            }

            fn needs_leader(reply: &pb::$reply) -> bool {
                matches!(&reply.result, Some($result::Result::Error(error)) if error.code == $error::NotLeader.code())
            }
        }
    };
}

request!(ShardRequest, ShardReply, shard_reply, ShardError, shard_of);
request!(CrossdirRequest, CrossdirReply, crossdir_reply, CrossdirError, |_| Some(GroupId::CROSSDIR));
request!(RegistryRequest, RegistryReply, registry_reply, RegistryError, |_| Some(GroupId::SHUCKLE));

fn shard_of(request: &pb::ShardRequest) -> Option<GroupId> {
    ShardId::try_from(request.shard).ok().map(GroupId::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_forwarded_at_most_once_and_only_on_demand() {
        let request = |shard, pass_on| {
            let header = pb::RequestHeader { session: 4, sequence: 5, pass_on, ..Default::default() };
            pb::ShardRequest { header: Some(header), shard, op: None, share: None }
        };
        assert_eq!(take_wish(&mut request(7, false)), None);
        assert_eq!(take_wish(&mut request(256, true)), None);
        assert_eq!(take_wish(&mut pb::ShardRequest::default()), None);
        let mut asked = request(7, true);
        assert_eq!(take_wish(&mut asked), Some(GroupId(7)));
        let mut copy = onward(&asked);
        assert_eq!(take_wish(&mut copy), None);
        let header = copy.header.unwrap();
        assert_eq!((header.session, header.sequence, header.passed_on), (4, 5, true));
    }
}
