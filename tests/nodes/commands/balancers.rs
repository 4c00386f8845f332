//! Runs the configurations in `deploy/balancers` with the real programs, in front of a cluster with TLS.

use std::path::Path;
use std::process::{Child, Command};

use mainstay_client::{Client, Tls};

use crate::support::{Cluster, Scratch, free_port, succeed, until};

struct Balancer {
    process: Child,
    cluster: Cluster,
    token: String,
    grpc: u16,
    writes: u16,
    reads: u16,
    scratch: Scratch,
}

impl Balancer {
    /// Starts three nodes, and `program` with `args` and its configuration. Only addresses and paths are changed in it.
    async fn start(program: &str, args: &[&str], file: &str) -> Self {
        let scratch = Scratch::new();
        let [client, http, grpc, writes, reads] = [(); 5].map(|()| free_port());
        let mut cluster = Cluster::with_tls(&scratch, 3);
        for node in &mut cluster.nodes {
            node.client = format!("127.0.0.{}:{client}", node.id);
            node.http = format!("127.0.0.{}:{http}", node.id);
        }
        cluster.start();
        let certs = scratch.join("certs").display().to_string();
        succeed(&["cert", "create-node", "balancer", "--dir", &certs]);
        let admin = ["--endpoints", &cluster.endpoint_list(), "--tls-cert", &format!("{certs}/admin.crt")];
        succeed(&[&["user", "create", "app", "--role", "read-write"], &admin[..]].concat());
        let token = succeed(&[&["user", "token", "app"], &admin[..]].concat()).trim().to_owned();
        cluster.whole().await;

        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/balancers").join(file);
        let mut text =
            std::fs::read_to_string(source).unwrap().replace("10.0.0.", "127.0.0.").replace("0.0.0.0", "127.0.0.1");
        for (old, new) in [(7400, client), (7402, http), (8400, grpc), (8402, writes), (8403, reads)] {
            text = text.replace(&format!(":{old}"), &format!(":{new}")).replace(&format!(" {old}"), &format!(" {new}"));
        }
        let path = scratch.join("certs").join(file);
        std::fs::write(&path, text.replace("/etc/mainstay", &certs)).unwrap();
        let log = std::fs::File::create(scratch.join("balancer.log")).unwrap();
        let process = Command::new(program)
            .args(args)
            .arg(path)
            .current_dir(scratch.path())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { process, cluster, token, grpc, writes, reads, scratch }
    }

    /// Returns the body and the status of an answer.
    fn curl(&self, port: u16, path: &str, args: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-m", "10", "-w", " %{http_code}", "--oauth2-bearer", &self.token])
            .args(args);
        curl.args(["--connect-to", &format!("::127.0.0.1:{port}"), "--cacert"]).arg(self.scratch.join("certs/ca.crt"));
        String::from_utf8(curl.arg(format!("https://node.mainstay.internal{path}")).output().unwrap().stdout).unwrap()
    }

    /// Waits until six answers in a row contain `expected`. These are two turns for each node.
    async fn until_always(&self, port: u16, path: &str, args: &[&str], expected: &str) {
        let wrong = async || (0..6).map(|_| self.curl(port, path, args)).find(|answer| !answer.contains(expected));
        until(&format!("{expected:?} from {path}"), wrong, Option::is_none).await;
    }

    /// Writes and reads through the balancer: at first, after a switchover, and after the death of the primary.
    async fn check(&mut self, has_health_checks: bool) {
        let tls = Tls::from_ca_file(self.scratch.join("certs/ca.crt")).unwrap();
        let grpc = format!("127.0.0.1:{}", self.grpc);
        let client = Client::builder().endpoints([&grpc]).tls(tls).token(&self.token).connect().unwrap();
        for step in ["first", "restarted", "killed"] {
            let primary = self.cluster.whole().await.node_id;
            let node = self.cluster.node(primary);
            if step == "restarted" {
                node.stop();
                node.start();
            } else if step == "killed" {
                node.kill();
            }
            self.until_always(self.writes, "/v1/kv/step", &["-X", "PUT", "-d", step], " 20").await;
            self.until_always(self.reads, "/v1/kv/step?max_lag=5s", &[], &format!("{step} 200")).await;
            self.until_always(self.reads, "/replica?max_lag=5s", &[], "replica\n 200").await;
            if has_health_checks {
                self.until_always(self.writes, "/primary", &[], "primary\n 200").await;
                until("the primary", || client.status(&grpc), |s| s.as_ref().is_ok_and(|s| s.role == "primary"))
                    .await
                    .unwrap();
            }
        }
    }

    /// Kills a second node. The last one must serve stale reads, also between reads that it has to refuse.
    async fn check_without_majority(&mut self) {
        let primary = self.cluster.settled().await.node_id;
        self.cluster.node(primary).kill();
        self.until_always(self.reads, "/v1/kv/step?max_lag=6s", &[], " 50").await;
        self.until_always(self.reads, "/v1/kv/step?stale=true", &[], "killed 200").await;
        for _ in 0..3 {
            self.curl(self.reads, "/v1/kv/step?max_lag=1s", &[]);
            assert_eq!(self.curl(self.reads, "/v1/kv/step?stale=true", &[]), "killed 200");
        }
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy on Linux"]
async fn haproxy_follows_the_primary() {
    let mut haproxy = Balancer::start("haproxy", &["-n", "100", "-f"], "haproxy.cfg").await;
    haproxy.check(true).await;
    haproxy.check_without_majority().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs envoy on Linux"]
async fn envoy_follows_the_primary() {
    let mut envoy =
        Balancer::start("envoy", &["--disable-hot-restart", "--concurrency", "1", "-c"], "envoy.yaml").await;
    envoy.check(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nginx on Linux"]
async fn nginx_finds_a_node_that_answers() {
    let run = Scratch::new();
    let settings = format!("daemon off; master_process off; pid {};", run.join("pid").display());
    let args = ["-g", &settings, "-c"];
    let mut nginx = Balancer::start("nginx", &args, "nginx.conf").await;
    nginx.check(false).await;
    nginx.check_without_majority().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs traefik on Linux"]
async fn traefik_follows_the_primary_and_leaves_keys_alone() {
    let mut traefik = Balancer::start("traefik", &["--configFile"], "traefik.yaml").await;
    traefik.until_always(traefik.writes, "/v1/kv/a//../b%2Fc", &["--path-as-is", "-X", "PUT", "-d", "v"], " 204").await;
    assert!(traefik.cluster.client().get("a//../b/c").await.unwrap().is_some());
    traefik.check(true).await;
    traefik.check_without_majority().await;
}
