//! Decides whether a shuckle with an empty directory creates a new cluster or joins its peers' cluster.
//!
//! Only the first peer may create a cluster, and only if all others reply that they have none. A peer that
//! does not reply may have one.

use eggs_daemon::Secret;
use eggs_daemon::channel::{self, Channel};
use eggs_daemon::registry::{self, RegistryCallError};
use eggs_proto::pb::ErrorCause;
use eggs_proto::{ClusterId, StoreId};

/// The answer of a peer to a greeting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// The peer belongs to the cluster with this id. It may also report its store id.
    Cluster(ClusterId, Option<StoreId>),
    /// The peer has no cluster, and is also waiting.
    NoCluster,
    /// The peer's state is unknown, for the given reason.
    Unknown(String),
}

/// The other shuckles from the list in the settings.
#[derive(Debug, Clone)]
pub(crate) struct FoundingPeers {
    /// Whether this shuckle is first in the list.
    pub first: bool,
    /// Whether this shuckle is in the list.
    pub listed: bool,
    /// The other peers. The channel is `None` until [`connect`](FoundingPeers::connect) is called, or if the address
    /// is invalid.
    others: Vec<(String, Option<Channel>)>,
}

impl FoundingPeers {
    /// Creates the list. `me` is the address at which others reach this shuckle, and need not be in the list.
    pub fn new(listed: &[String], me: &str) -> FoundingPeers {
        let mut others: Vec<(String, Option<Channel>)> = Vec::new();
        for address in listed.iter().filter(|address| *address != me) {
            if !others.iter().any(|(other, _)| other == address) {
                others.push((address.clone(), None));
            }
        }
        let is_listed = listed.iter().any(|address| address == me);
        FoundingPeers { first: listed.first().is_none_or(|first| first == me), listed: is_listed, others }
    }

    /// Creates the channels. Call this before the first greeting. This is a separate step because the list
    /// determines who creates the secret, so the secret is not known when the list is read.
    pub fn connect(&mut self, secret: &Secret) {
        for (address, channel) in &mut self.others {
            *channel = channel::connect(address, Some(secret)).ok();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.others.is_empty()
    }

    pub fn len(&self) -> usize {
        self.others.len()
    }

    pub fn addresses(&self) -> impl Iterator<Item = &String> {
        self.others.iter().map(|(address, _)| address)
    }

    /// Greets all peers concurrently.
    pub async fn greet(&self) -> Vec<(String, Greeting)> {
        let mut greetings = tokio::task::JoinSet::new();
        for (at, (address, channel)) in self.others.iter().cloned().enumerate() {
            greetings.spawn(async move {
                let greeting = match channel {
                    Some(channel) => greet(&address, channel).await,
                    None => Greeting::Unknown("not an address".to_owned()),
                };
                (at, address, greeting)
            });
        }
        let mut answers = greetings.join_all().await;
        answers.sort_by_key(|(at, ..)| *at);
        answers.into_iter().map(|(_, address, greeting)| (address, greeting)).collect()
    }
}

async fn greet(address: &str, channel: Channel) -> Greeting {
    match registry::greet(address, channel).await {
        Ok(hello) => match ClusterId::from_bytes(&hello.cluster_id) {
            Some(cluster) => Greeting::Cluster(cluster, (hello.store != 0).then_some(StoreId(hello.store))),
            None => Greeting::Unknown("its cluster id is invalid".to_owned()),
        },
        Err(RegistryCallError::Refused { error, .. }) if error.registry_cause() == ErrorCause::NoCluster => {
            Greeting::NoCluster
        }
        Err(RegistryCallError::Refused { error, .. }) => Greeting::Unknown(error.message),
        Err(RegistryCallError::Unreachable { reason, .. }) => Greeting::Unknown(reason),
        Err(RegistryCallError::Nonsense { .. }) => {
            Greeting::Unknown("it does not speak this protocol".to_owned())
        }
    }
}

/// The first peer's next step after a round of greetings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FoundingDecision {
    Found,
    Join,
    /// Wait for peers that have not replied. The text names them and the reason.
    Wait(String),
}

pub(crate) fn judge(first: bool, greetings: &[(String, Greeting)]) -> FoundingDecision {
    if !first || greetings.iter().any(|(_, greeting)| matches!(greeting, Greeting::Cluster(..))) {
        return FoundingDecision::Join;
    }
    let unknown = greetings.iter().filter_map(|(address, greeting)| match greeting {
        Greeting::Unknown(why) => Some(format!("{address} ({why})")),
        _ => None,
    });
    let unknown: Vec<String> = unknown.collect();
    if unknown.is_empty() { FoundingDecision::Found } else { FoundingDecision::Wait(unknown.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_peer_founds_a_cluster_and_only_if_no_other_peer_has_one() {
        let of = |greetings: &[Greeting]| -> Vec<(String, Greeting)> {
            greetings.iter().map(|greeting| ("h:1".to_owned(), greeting.clone())).collect()
        };
        let cluster = Greeting::Cluster(ClusterId([1; 16]), None);
        let away = Greeting::Unknown("refused".to_owned());
        let none = Greeting::NoCluster;
        assert_eq!(judge(true, &of(&[none.clone(), none.clone()])), FoundingDecision::Found);
        assert_eq!(judge(true, &[]), FoundingDecision::Found);
        assert_eq!(judge(false, &of(&[none.clone(), none.clone()])), FoundingDecision::Join);
        assert_eq!(judge(true, &of(&[away.clone(), cluster])), FoundingDecision::Join);
        assert_eq!(judge(true, &of(&[away, none])), FoundingDecision::Wait("h:1 (refused)".to_owned()));
    }

    #[test]
    fn peer_list_excludes_self_and_duplicates() {
        let listed = ["a:1", "b:1", "b:1", "c:1"].map(str::to_owned);
        let peers = FoundingPeers::new(&listed, "a:1");
        assert!(peers.first && peers.addresses().eq(["b:1", "c:1"]));
        let unlisted = FoundingPeers::new(&listed, "d:1");
        assert!(!unlisted.first && !unlisted.listed && peers.listed && unlisted.len() == 3);
        assert!(FoundingPeers::new(&[], "d:1").first && FoundingPeers::new(&[], "d:1").is_empty());
    }
}
