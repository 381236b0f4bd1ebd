//! Request handling shared by all services: waiting for consensus, explaining why a request got no answer,
//! and recording metrics.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_consensus::{ConsensusError, GroupId, Handle};
use eggs_daemon::BoxFuture;
use eggs_daemon::meter::Meter;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb;
use eggs_wire::SLOW_HOST_MAX;

use crate::quorum::Quorum;
use crate::relay::Relay;

/// Why consensus has not answered a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unanswered {
    /// This store does not lead the group. `leader` is the HOST:PORT of the leader, if this store knows it.
    /// `why` explains why the group has no leader.
    NotLeader {
        leader: String,
        why: Option<String>,
    },
    /// The replicas did not agree in time, for the given reason. The operation may still take effect. If the
    /// client retries it, it takes effect only once.
    NotAgreed(String),
    Busy,
    /// The store is making progress, but this bulk write has not been admitted yet. The client keeps waiting
    /// without a time limit (CL-35).
    Overloaded,
    Stopping,
    Storage(String),
}

impl From<ConsensusError> for Unanswered {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::NotLeader { leader } => {
                Unanswered::NotLeader { leader: leader.unwrap_or_default(), why: None }
            }
            ConsensusError::Busy => Unanswered::Busy,
            ConsensusError::Overloaded => Unanswered::Overloaded,
            ConsensusError::Stopped => Unanswered::Stopping,
            ConsensusError::Storage(error) | ConsensusError::Damaged(error) => Unanswered::Storage(error),
        }
    }
}

/// The settings of the shared request handling (`Shell`) that differ between services.
#[derive(Debug, Clone, Copy)]
pub struct ShellOptions {
    /// How long a request waits for the replicas to agree before it fails. If this store leads the group and
    /// reaches a quorum, the group is merely slow, and the request waits for up to [`SLOW_HOST_MAX`] instead.
    pub agree_max: Duration,
    /// Builds the error reply for a request that consensus did not answer.
    pub refusal: fn(GroupId, Unanswered) -> pb::Error,
}

/// State shared by all request handlers of a service. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shell {
    pub consensus: Handle,
    pub quorum: Arc<Quorum>,
    pub relay: Arc<Relay>,
    meter: Arc<Meter>,
    options: ShellOptions,
}

impl Shell {
    pub(crate) fn new(
        consensus: Handle,
        quorum: Arc<Quorum>,
        relay: Relay,
        meter: Arc<Meter>,
        options: ShellOptions,
    ) -> Self {
        Shell { consensus, quorum, relay: Arc::new(relay), meter, options }
    }

    /// Returns the header for a reply.
    pub fn header(&self) -> Option<pb::ReplyHeader> {
        Some(pb::ReplyHeader {
            version: PROTOCOL_VERSION,
            time: self.consensus.now().0,
            ..Default::default()
        })
    }

    /// Waits for the result of a consensus request. Returns an error if the result does not arrive in time.
    pub async fn agreed<R>(
        &self,
        group: GroupId,
        asked: impl Future<Output = Result<R, ConsensusError>>,
    ) -> Result<R, pb::Error> {
        let mut asked = pin!(asked);
        let answer = match tokio::time::timeout(self.options.agree_max, &mut asked).await {
            Ok(answer) => answer,
            Err(_) => tokio::select! {
                biased;
                answer = asked => answer,
                refusal = self.wait_while_slow(group) => return Err(refusal),
            },
        };
        match answer {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.refusal(group, error).await),
        }
    }

    /// Keeps waiting for an overdue request while the group is merely slow, and returns the error to report
    /// once further waiting is pointless. Failing earlier would waste the work in progress, and the caller
    /// would send the request again.
    fn wait_while_slow(&self, group: GroupId) -> BoxFuture<'_, pb::Error> {
        Box::pin(async move {
            let ShellOptions { agree_max, refusal } = self.options;
            let deadline = Instant::now() + SLOW_HOST_MAX.saturating_sub(agree_max);
            loop {
                let missing = self.quorum.missing(group).await;
                let leads = self.consensus.leader(group) == Some(self.consensus.store());
                if missing.is_some() || !leads || Instant::now() >= deadline {
                    let why = missing.unwrap_or_else(|| "its replicas did not agree in time".to_owned());
                    return refusal(group, Unanswered::NotAgreed(why));
                }
                tokio::time::sleep(agree_max).await;
            }
        })
    }

    /// Handles a request to read logs or a snapshot. `group` is the first group in the request.
    pub fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> BoxFuture<'_, Result<pb::ReadLogReply, pb::Error>> {
        Box::pin(self.agreed(group, self.consensus.read_log(group, op)))
    }

    /// Returns the error for a request to a group that this store does not lead.
    pub fn not_leader(&self, group: GroupId) -> BoxFuture<'_, pb::Error> {
        self.refusal(group, ConsensusError::NotLeader { leader: None })
    }

    fn refusal(&self, group: GroupId, error: ConsensusError) -> BoxFuture<'_, pb::Error> {
        Box::pin(async move {
            let why = match error {
                ConsensusError::NotLeader { leader } => self.leader(group, leader).await,
                error => error.into(),
            };
            (self.options.refusal)(group, why)
        })
    }

    /// Returns a `NotLeader` reason with the leader's address if it is known, or with an explanation of why
    /// there is no leader.
    async fn leader(&self, group: GroupId, leader: Option<String>) -> Unanswered {
        let leader = leader.or_else(|| self.consensus.leader_address(group)).unwrap_or_default();
        // If the local replica has no contact with the leader, the leader in the map is out of date.
        let is_heard = !leader.is_empty() && self.consensus.hears_leader(group);
        let why = if is_heard { None } else { self.quorum.unled(group).await };
        Unanswered::NotLeader { leader, why }
    }
}

/// Measures the duration of a request, for a histogram with the labels `op` and `outcome`.
#[derive(Debug)]
pub struct Measured<'a> {
    meter: Option<&'a Meter>,
    metric: &'static str,
    op: &'static str,
    started: Instant,
}

impl<'a> Measured<'a> {
    /// Starts the measurement. `op` is `None` if the request has no operation.
    pub fn begin(metric: &'static str, op: Option<&'static str>) -> Self {
        Measured { meter: None, metric, op: op.unwrap_or("none"), started: Instant::now() }
    }

    /// Includes the request in the cluster's performance history if `is_counted` is true. Only requests that
    /// users wait for should be counted, not the cluster's internal work.
    #[must_use]
    pub fn in_history(self, shell: &'a Shell, is_counted: bool) -> Self {
        Measured { meter: is_counted.then_some(&shell.meter), ..self }
    }

    pub fn end(self, is_error: bool) {
        let took = self.started.elapsed();
        if let Some(meter) = self.meter {
            meter.metadata.record(took);
        }
        let outcome = if is_error { "error" } else { "ok" };
        metrics::histogram!(self.metric, "op" => self.op, "outcome" => outcome).record(took.as_secs_f64());
    }
}
