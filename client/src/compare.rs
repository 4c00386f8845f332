//! Compares the endpoints of a client before its first call. Otherwise, the first node that answers decides the cluster.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mainstay_proto::v1::FindPrimaryRequest;
use mainstay_proto::v1::kv_client::KvClient;
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::cluster::{WRONG_CLUSTER, cluster_of};
use crate::error::{Error, ErrorClass, Result};

/// Maximum time to wait for the first answer.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for the others after it. A machine that is down delays the comparison by this much.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(250);

impl Client {
    /// Asks all endpoints for their cluster, and follows the newest timeline among them. Returns the endpoints with an older
    /// timeline, which the client does not use. Nodes that answer 250 ms later than the first one are not compared.
    ///
    /// # Errors
    /// `WRONG_CLUSTER` if the endpoints belong to different clusters.
    pub async fn compare_endpoints(&self) -> Result<Vec<String>> {
        let mut asked = FuturesUnordered::new();
        for addr in self.endpoints() {
            let mut kv = KvClient::new(self.route().pipeline(addr)?.channel.clone());
            asked.push(async move { (addr, kv.find_primary(FindPrimaryRequest::default()).await) });
        }
        let mut end = Instant::now() + FIRST_TIMEOUT.min(self.timeout());
        let mut answers = Vec::new();
        while let Ok(Some((addr, answer))) = timeout_at(end, asked.next()).await {
            let headers = answer.map_or_else(|status| status.metadata().clone(), |answer| answer.into_parts().0);
            let Some(cluster) = cluster_of(&headers) else { continue };
            match answers.first() {
                None => end = Instant::now() + OTHERS_TIMEOUT,
                Some((first, other, _)) if *other != cluster => {
                    let text = format!("{first} belongs to cluster {other}, but {addr} to cluster {cluster}");
                    return Err(Error::new(ErrorClass::NotExecuted, WRONG_CLUSTER, text));
                }
                Some(_) => {}
            }
            // Which timeline is the newest is known only after the last answer.
            let _ = self.route().cluster().check(addr, &headers);
            answers.push((addr, cluster, headers));
        }
        answers.retain(|(addr, _, headers)| self.route().cluster().check(addr, headers).is_err());
        Ok(answers.into_iter().map(|(addr, ..)| addr.clone()).collect())
    }
}
