//! The client side of the calls to other nodes that are not part of replication.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use mainstay_proto::v1;

use super::GrpcTransport;
use crate::host::{BackupProgress, IdentifyError, NO_EVENTS, PeerClient, PeerIdentity, StopAnswer, StopNotice};
use crate::net::{AdminToken, ChannelPool, Tls};

/// Connections to the other nodes. Replication has its own ones, because they must belong to its runtime.
#[derive(Debug)]
pub struct GrpcPeers {
    to_peer_ports: GrpcTransport,
    to_client_ports: ChannelPool,
}

impl GrpcPeers {
    /// Creates the client without opening a connection.
    #[must_use]
    pub fn new(tls: Option<Arc<Tls>>, token: Option<AdminToken>) -> Self {
        Self {
            to_peer_ports: GrpcTransport::new(tls.clone()),
            to_client_ports: ChannelPool::to_client_ports(tls, token),
        }
    }
}

#[async_trait::async_trait]
impl PeerClient for GrpcPeers {
    async fn identify(&self, addr: &str, timeout: Duration) -> Result<PeerIdentity, IdentifyError> {
        self.to_peer_ports.identify(addr, timeout).await
    }

    async fn announce_stop(&self, addr: &str, notice: StopNotice) -> anyhow::Result<StopAnswer> {
        self.to_peer_ports.announce_stop(addr, notice).await
    }

    async fn diagnose(&self, addr: &str) -> anyhow::Result<v1::DiagnoseResponse> {
        let request = v1::DiagnoseRequest { events_since_us: NO_EVENTS };
        Ok(self.to_client_ports.admin(addr)?.diagnose(request).await?.into_inner())
    }

    async fn create_backup(&self, addr: &str) -> anyhow::Result<BackupProgress> {
        let answer = self.to_client_ports.admin(addr)?.create_backup(v1::CreateBackupRequest::default()).await?;
        Ok(answer.into_inner().err_into().boxed())
    }
}
