//! The client and its settings, and calls to a single node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::attempt::{Attempt, answer};
use crate::breaker::Breaker;
use crate::doubt::InDoubtWrites;
use crate::error::{Error, ErrorClass, Result};
use crate::fallback::{FallbackPair, Side};
use crate::latency::Percentile;
use crate::leases::LeaseRegistry;
use crate::lock_queue::LockQueues;
use crate::nearest::RoundTripTracker;
use crate::nodes::{Limits, NodeLimiter};
use crate::outcomes::UnknownOutcomes;
use crate::retry::{Retry, RetryBudget, random};
use crate::route::{KnownPrimary, Router, SILENCE, plain};
use crate::session::SessionPool;
use crate::stats::{Counters, Stats};
use crate::switch::{ClusterSwitch, Switching};
use crate::tls::Tls;
use crate::token::AuthToken;

/// Maximum timeout of a call. The cluster remembers the result of a write for one hour, and no retry may come later.
const TIMEOUT_MAX: Duration = Duration::from_secs(1800);

/// Settings of a [`Client`].
#[derive(Clone)]
pub struct Builder {
    endpoints: Vec<String>,
    timeout: Duration,
    retry: Retry,
    breaker: Option<Breaker>,
    limits: Limits,
    tls: Option<Tls>,
    token: Option<String>,
    fallback: FallbackSettings,
    sends_plain_token: bool,
}

#[derive(Clone, Default)]
struct FallbackSettings {
    endpoints: Vec<String>,
    tls: Option<Tls>,
    token: Option<String>,
    switching: Switching,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the token.
        f.debug_struct("Builder").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl Builder {
    /// Sets the client addresses of the cluster's nodes, as `HOST:PORT`. One of them must answer the first call. The client
    /// then learns the other members, and tries them after these addresses.
    #[must_use]
    pub fn endpoints<S: Into<String>>(mut self, endpoints: impl IntoIterator<Item = S>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the client addresses of a linked cluster. Reads, writes, watches and leases go there while the first cluster has
    /// no primary. Calls for operators always go to the first cluster.
    ///
    /// When the client changes its cluster, reads can miss the last writes, leases are lost, and watches end with
    /// `CLUSTER_CHANGED`. A write that was sent but not answered fails as [`ErrorClass::Indeterminate`].
    #[must_use]
    pub fn fallback<S: Into<String>>(mut self, endpoints: impl IntoIterator<Item = S>) -> Self {
        self.fallback.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the certificates for the fallback, if they differ from those of [`Builder::tls`].
    #[must_use]
    pub fn fallback_tls(mut self, tls: Tls) -> Self {
        self.fallback.tls = Some(tls);
        self
    }

    /// Sets the token for the fallback. Each cluster has its own users, so it never gets the one of [`Builder::token`].
    #[must_use]
    pub fn fallback_token(mut self, token: impl Into<String>) -> Self {
        self.fallback.token = Some(token.into());
        self
    }

    /// Sets when the client changes to the fallback, and back.
    #[must_use]
    pub const fn switching(mut self, switching: Switching) -> Self {
        self.fallback.switching = switching;
        self
    }

    /// Sets the timeout of a call, including its retries. The default is 30 seconds, the maximum 30 minutes.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets how failed calls are repeated.
    #[must_use]
    pub const fn retry(mut self, retry: Retry) -> Self {
        self.retry = retry;
        self
    }

    /// Disables retries. If the response to a write is lost, its outcome is then unknown.
    #[must_use]
    pub const fn no_retries(mut self) -> Self {
        self.retry.attempts = 1;
        self
    }

    /// Sets when the client stops calling a node that does not answer in time. From then on, every call that exceeds
    /// [`Breaker::slow`] counts as failed. By default, such a call counts only if the node has stopped answering altogether.
    #[must_use]
    pub const fn breaker(mut self, breaker: Breaker) -> Self {
        self.breaker = Some(breaker);
        self
    }

    /// Sets how many calls may be in progress.
    #[must_use]
    pub const fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Connects over TLS. Without it, connections are not encrypted.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Identifies this client by a token. It needs TLS, because a token is a secret, unless you call
    /// [`Builder::token_without_tls`].
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Allows a token without TLS, for a cluster with users on a network that you trust.
    #[must_use]
    pub const fn token_without_tls(mut self) -> Self {
        self.sends_plain_token = true;
        self
    }

    /// Creates the client. It connects when it is first used. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no endpoint, if one is not `HOST:PORT`, if a certificate or the token is malformed, or if
    /// there is a token but no TLS.
    pub fn connect(mut self) -> Result<Client> {
        let FallbackSettings { endpoints, tls, token, switching } = std::mem::take(&mut self.fallback);
        if endpoints.is_empty() {
            return self.connect_one();
        }
        if let Some(both) = endpoints.iter().find(|e| self.endpoints.iter().any(|first| plain(first) == plain(e))) {
            let text = format!("{both} is an endpoint and also a fallback; the fallback must be another cluster");
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text));
        }
        let second = Self { endpoints, tls: tls.or_else(|| self.tls.clone()), token, ..self.clone() }.connect_one()?;
        let first = self.connect_one()?;
        let fallback = FallbackPair::new(ClusterSwitch::new(first.clone(), second, switching));
        Ok(Client { fallback: Some(Arc::new(fallback)), ..first })
    }

    fn connect_one(self) -> Result<Client> {
        if self.endpoints.is_empty() {
            return Err(Error::new(
                ErrorClass::NeverRetry,
                "BAD_REQUEST",
                "the client has no endpoints; add the addresses of the nodes",
            ));
        }
        let Self { endpoints, timeout, retry, breaker, limits, tls, token, .. } = self;
        if token.is_some() && tls.is_none() && !self.sends_plain_token {
            let text = "a token needs TLS, because others could read it on an unencrypted connection";
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text));
        }
        let token = token.as_deref().map(AuthToken::new).transpose()?.unwrap_or_default();
        let route = Router::new(&endpoints, tls, token)?;
        let inner = Inner {
            endpoints,
            timeout,
            retry,
            route,
            nodes: NodeLimiter::new(limits, breaker),
            sessions: SessionPool::default(),
            outcomes: UnknownOutcomes::default(),
            in_doubt_writes: InDoubtWrites::default(),
            leases: LeaseRegistry::default(),
            lock_queues: LockQueues::default(),
            budget: RetryBudget::new(),
            read_latency: Percentile::new(SILENCE),
            round_trips: RoundTripTracker::default(),
            next_node: AtomicUsize::new(random() as usize),
            counters: Counters::default(),
        };
        Ok(Client { inner: Arc::new(inner), fallback: None })
    }
}

#[derive(Debug)]
struct Inner {
    endpoints: Vec<String>,
    timeout: Duration,
    retry: Retry,
    route: Arc<Router>,
    nodes: NodeLimiter,
    sessions: SessionPool,
    outcomes: UnknownOutcomes,
    in_doubt_writes: InDoubtWrites,
    leases: LeaseRegistry,
    lock_queues: LockQueues,
    budget: RetryBudget,
    /// 95th percentile of the time that reads from any node take.
    read_latency: Percentile,
    round_trips: RoundTripTracker,
    /// Number of the node where the next read from any node starts.
    next_node: AtomicUsize,
    counters: Counters,
}

/// A client for one cluster. Cheap to clone. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// If this is set, `inner` is the first of two clusters.
    fallback: Option<Arc<FallbackPair>>,
}

impl Client {
    /// Creates a client with default settings.
    ///
    /// # Errors
    /// The same as [`Builder::connect`].
    pub fn connect<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self> {
        Self::builder().endpoints(endpoints).connect()
    }

    /// Returns the default settings, to change them before connecting.
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            endpoints: Vec::new(),
            timeout: Duration::from_secs(30),
            retry: Retry::default(),
            breaker: None,
            limits: Limits::default(),
            tls: None,
            token: None,
            fallback: FallbackSettings::default(),
            sends_plain_token: false,
        }
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.inner.endpoints
    }

    pub(crate) fn fallback(&self) -> Option<&FallbackPair> {
        self.fallback.as_deref()
    }

    pub(crate) fn route(&self) -> &Arc<Router> {
        &self.inner.route
    }

    pub(crate) fn sessions(&self) -> &SessionPool {
        &self.inner.sessions
    }

    pub(crate) fn outcomes(&self) -> &UnknownOutcomes {
        &self.inner.outcomes
    }

    pub(crate) fn in_doubt_writes(&self) -> &InDoubtWrites {
        &self.inner.in_doubt_writes
    }

    pub(crate) fn leases(&self) -> &LeaseRegistry {
        &self.inner.leases
    }

    pub(crate) fn lock_queues(&self) -> &LockQueues {
        &self.inner.lock_queues
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    /// Returns when a call that starts now times out.
    pub(crate) fn end(&self) -> Instant {
        Instant::now() + self.inner.timeout
    }

    pub(crate) fn retry(&self) -> &Retry {
        &self.inner.retry
    }

    pub(crate) fn budget(&self) -> &RetryBudget {
        &self.inner.budget
    }

    pub(crate) fn nodes(&self) -> &NodeLimiter {
        &self.inner.nodes
    }

    pub(crate) fn read_latency(&self) -> &Percentile {
        &self.inner.read_latency
    }

    pub(crate) fn round_trips(&self) -> &RoundTripTracker {
        &self.inner.round_trips
    }

    pub(crate) fn next_node(&self) -> usize {
        self.inner.next_node.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.inner.counters
    }

    /// Accepts another cluster at the same addresses. The client remembers the first cluster that it finds, and follows it
    /// through failovers and restores. It rejects nodes of other clusters with the code `WRONG_CLUSTER`, so that it never
    /// mixes the data of two clusters. Call this after you have replaced the cluster.
    pub fn forget_cluster(&self) {
        self.inner.route.forget_cluster();
        self.at_side(Side::Fallback).route().forget_cluster();
    }

    /// Lets the next read from the primary wait until all writes that have reached the primary are decided. Call this if a
    /// write of another process had an unknown outcome. After its own writes, the client does it by itself.
    pub fn settle_next_read(&self) {
        drop(self.in_use().outcomes().begin());
    }

    /// Returns the client's counters and what it knows about the nodes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut stats = self.stats_here();
        if self.fallback.is_some() {
            let other = self.at_side(Side::Fallback).stats_here();
            stats.retries += other.retries;
            stats.over_budget += other.over_budget;
            stats.rejected += other.rejected;
            stats.hedges += other.hedges;
            stats.hedges_won += other.hedges_won;
            stats.nodes.extend(other.nodes);
        }
        stats
    }

    fn stats_here(&self) -> Stats {
        let Counters { retries, over_budget, hedges, hedges_won } = self.counters();
        Stats {
            retries: retries.get(),
            over_budget: over_budget.get(),
            rejected: self.nodes().rejected.get(),
            hedges: hedges.get(),
            hedges_won: hedges_won.get(),
            nodes: self.nodes().stats(),
        }
    }

    /// Sends a call to one node, whatever its role. Does not retry it.
    pub(crate) async fn at<T, F>(
        &self,
        endpoint: &str,
        writes: bool,
        end: Instant,
        call: impl FnOnce(Attempt) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        let pipeline = self.inner.route.pipeline(endpoint)?;
        let attempt = Attempt {
            primary: KnownPrimary { addr: plain(endpoint).into(), ..KnownPrimary::default() },
            pipeline,
            end,
            unanswered: 0,
        };
        match answer(end, call(attempt)).await {
            Some(Ok(done)) => Ok(done),
            Some(Err(status)) => {
                self.inner.route.cluster().learn(endpoint, &status);
                Err(Error::from_status(endpoint, &status, writes))
            }
            None => Err(Error::no_answer(endpoint, writes)),
        }
    }
}
