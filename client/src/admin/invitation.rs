//! Invitations, with which a new host gets the cluster secret.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use eggs_proto::{ClusterId, pb};
use eggs_wire::Trust;

use crate::connection::registry;
use crate::connection::token;
use crate::error::{ClientError, Refusal, Result};
use crate::types::Options;

/// Admits one host to a cluster. Valid for an hour after [`Client::invite_host`](crate::Client::invite_host)
/// created it. The invitation's secret number does not appear in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The registry's addresses, as `host:port`.
    pub addresses: Vec<String>,
    /// Identifies the cluster's certificate authority, like [`Login::authority`](crate::Login::authority).
    pub authority: [u8; 32],
    pub(crate) number: [u8; 32],
}

/// The information that a new host needs to join a cluster.
#[derive(Clone)]
pub struct Membership {
    pub cluster: ClusterId,
    /// The cluster secret, which gives its holder full access.
    pub secret: [u8; 32],
    /// Whether the cluster is closed.
    pub is_closed: bool,
}

impl Invitation {
    /// Parses the output of [`Invitation::to_line`]. Spaces, line breaks and quotes are ignored.
    ///
    /// # Errors
    /// Fails if the text is not an invitation, or was truncated or mistyped.
    pub fn parse(text: &str) -> Result<Invitation> {
        let invitation: pb::Invitation = token::read(text)?;
        Ok(Invitation {
            authority: token::array::<pb::Invitation>(&invitation.authority)?,
            number: token::array::<pb::Invitation>(&invitation.number)?,
            addresses: invitation.addresses,
        })
    }

    /// Encodes the invitation as a single token without whitespace.
    pub fn to_line(&self) -> String {
        token::write(&pb::Invitation {
            addresses: self.addresses.clone(),
            authority: self.authority.to_vec().into(),
            number: self.number.to_vec().into(),
        })
    }

    /// Exchanges the invitation for the cluster secret. This works only once: if the reply is lost, the host
    /// needs another invitation.
    ///
    /// The secret number is only sent to a host that has proved that it belongs to the cluster. The returned
    /// secret is verified too.
    ///
    /// # Errors
    /// [`Refusal::PermissionDenied`](crate::Refusal::PermissionDenied) if the invitation was already used or
    /// has expired.
    pub async fn accept(&self, timeout: Duration) -> Result<Membership> {
        let options = Options { shuckle: self.addresses.clone(), timeout, ..Options::default() };
        let other = || ClientError::other_cluster("invitation");
        let found = registry::find(options, Some(Trust::of_login(self.authority)), None).await;
        let shared = found.map_err(|error| match error.refusal() {
            Some(Refusal::PermissionDenied) => other(),
            _ => error,
        })?;
        let reply = shared.ask_registry(pb::Join { number: self.number.to_vec().into() }).await?;
        let secret =
            reply.secret[..].try_into().map_err(|_| ClientError::other_reply("the cluster secret"))?;
        if Trust::of_secret(&secret).authority() != self.authority {
            return Err(other());
        }
        let is_closed = shared.is_closed.load(Ordering::Relaxed);
        Ok(Membership { cluster: shared.cluster, secret, is_closed })
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Membership").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_round_trips_as_single_token() {
        let addresses = vec!["eggs1:5000".to_owned()];
        let invitation = Invitation { addresses, authority: [3; 32], number: [4; 32] };
        let line = invitation.to_line();
        assert!(line.starts_with("eggs-invite-") && !line.contains(char::is_whitespace), "{line}");
        assert_eq!(Invitation::parse(&format!(" {line}\n")).unwrap(), invitation);
        assert!(Invitation::parse(&line[..line.len() - 1]).is_err());
        assert!(crate::Login::parse(&line).is_err());
    }
}
