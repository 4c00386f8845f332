//! Stores as users have them: behind a private CA or a proxy, with missing features, and with the files of other programs.

use std::process::{Command, Output};
use std::sync::Arc;

use mainstay_bucket::{Answer, Behavior, Bucket, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::stores::no_cloud;
use crate::support::{BINARY, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};

/// What a command says after it has reached an empty bucket.
const REACHED: &str = "there is no repository";

fn list(url: &str, variables: &[(&str, &str)], unset: &[&str]) -> Output {
    let mut command = Command::new(BINARY);
    command.args(["backup", "list", "--repository", url]).envs(no_cloud()).envs(variables.iter().copied());
    unset.iter().for_each(|name| _ = command.env_remove(name));
    command.output().unwrap()
}

/// Asserts that listing the backups fails with these texts, and without the advice to wait.
fn says(url: &str, variables: &[(&str, &str)], code: i32, texts: &[&str]) {
    let out = list(url, variables, &[]);
    check_refusal(&out, &format!("{url} with {variables:?}"), code, texts);
    assert!(!String::from_utf8_lossy(&out.stderr).contains("again later"), "{out:?}");
}

/// Puts TLS with `NAME.crt` in front of a bucket. Returns its port.
async fn with_tls(bucket: &Bucket, scratch: &Scratch, name: &str) -> u16 {
    let chain = vec![CertificateDer::from_pem_file(scratch.join(&format!("{name}.crt"))).unwrap()];
    let key = PrivateKeyDer::from_pem_file(scratch.join(&format!("{name}.key"))).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(mainstay_node::net::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let plain = bucket.endpoint().replace("http://", "");
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let accepting = acceptor.accept(client);
            let plain = plain.clone();
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut accepting.await?, &mut TcpStream::connect(plain).await?).await
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_ca_can_be_trusted_and_other_errors_of_tls_name_their_remedy() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let dir = scratch.path().to_str().unwrap();
    succeed(&["cert", "create-ca", "--dir", dir]);
    succeed(&["cert", "create-node", "store", "--host", "127.0.0.1", "--dir", dir]);
    succeed(&["cert", "create-node", "nameless", "--dir", dir]);
    let url =
        async |name| format!("s3://bucket?endpoint=https://127.0.0.1:{}", with_tls(&bucket, &scratch, name).await);
    let store = url("store").await;
    let ca = format!("{dir}/ca.crt");
    let trusted = [("AWS_CA_BUNDLE", &ca[..])];
    says(&store, &[], 1, &["UnknownIssuer", "AWS_CA_BUNDLE", "SSL_CERT_FILE"]);
    says(&store, &trusted, 1, &[REACHED]);
    says(
        &store,
        &[("AWS_CA_BUNDLE", &format!("{dir}/ca.key"))],
        1,
        &["warning: AWS_CA_BUNDLE is ignored", "PEM format"],
    );
    says(&store, &[("AWS_CA_BUNDLE", &format!("{dir}/none"))], 1, &["warning: AWS_CA_BUNDLE is ignored: cannot read"]);
    says(&url("nameless").await, &trusted, 1, &["the host of the endpoint"]);
    let plain = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let without_tls = format!("s3://bucket?endpoint=https://{}", plain.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = plain.accept().await {
            let _ = client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
            let _ = client.read_to_end(&mut Vec::new()).await;
        }
    });
    says(&without_tls, &[], 1, &["write it with http://"]);
    // macOS verifies certificates itself.
    if cfg!(target_os = "linux") {
        says(&store, &[("SSL_CERT_FILE", &ca)], 1, &[REACHED]);
        says(&url("ca").await, &trusted, 1, &["CA:FALSE"]);
    }
}

#[test]
fn variables_reach_the_client_and_are_checked() {
    let bucket = Bucket::start();
    let proxy = Bucket::start();
    let endpoint = bucket.endpoint();
    says(&bucket.url(), &[("AWS_PROXY_URL", &proxy.endpoint())], 1, &[REACHED]);
    assert!(bucket.requests().is_empty() && proxy.requests()[0].target.starts_with(&endpoint));
    says(&bucket.url(), &[("AWS_CONNECT_TIMEOUT", "5")], 1, &["warning: AWS_CONNECT_TIMEOUT is ignored", REACHED]);
    says("s3://bucket", &[("AWS_ENDPOINT_URL", "127.0.0.1:9000")], 2, &["AWS_ENDPOINT_URL must be a URL"]);

    let azure =
        [("AZURE_STORAGE_ACCOUNT_NAME", "a"), ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"), ("AZURE_ALLOW_HTTP", "true")];
    says("az://bucket", &[&azure[..], &[("AZURE_STORAGE_ENDPOINT", &endpoint)]].concat(), 1, &[REACHED]);
    says("az://bucket", &[&azure[..], &[("AZURE_STORAGE_ENDPOINT", "localhost:1")]].concat(), 2, &["must be a URL"]);

    let scratch = Scratch::new();
    let file = scratch.join("federation.json");
    std::fs::write(&file, r#"{"type": "external_account"}"#).unwrap();
    says("gs://bucket", &[("GOOGLE_APPLICATION_CREDENTIALS", file.to_str().unwrap())], 2, &["federation"]);
    let key =
        r#"{"gcs_base_url":"127.0.0.1:1","disable_oauth":true,"client_email":"","private_key":"","private_key_id":""}"#;
    std::fs::write(&file, key).unwrap();
    for variable in [("GOOGLE_SERVICE_ACCOUNT", file.to_str().unwrap()), ("GOOGLE_SERVICE_ACCOUNT_KEY", key)] {
        says("gs://bucket", &[variable], 2, &["gcs_base_url", "must be a URL"]);
    }
    says("gs://bucket", &[("GOOGLE_BASE_URL", &endpoint), ("GOOGLE_BEARER_TOKEN", "a")], 1, &["GOOGLE_ALLOW_HTTP"]);
}

#[test]
fn a_wrong_region_and_wrong_credentials_name_their_remedy() {
    let bucket = Bucket::start();
    let malformed = "The authorization header is malformed; the region 'us-east-1' is wrong; expecting 'eu-west-1'";
    for (status, code, text) in
        [(301, "PermanentRedirect", "Use another endpoint."), (400, "AuthorizationHeaderMalformed", malformed)]
    {
        bucket.answer(move |_| Some(Answer::refusal(status, code, text)));
        says(&bucket.url(), &[], 1, &["set AWS_REGION"]);
    }
    for (status, code, remedy) in [(400, "ExpiredToken", "put new ones"), (403, "RequestTimeTooSkewed", "synchronize")]
    {
        bucket.answer(move |_| Some(Answer::refusal(status, code, "No.")));
        says(&bucket.url(), &[], 1, &[remedy]);
    }
    // Without the last three, the client asks only the metadata address, which belongs to this test.
    let credentials = [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    ];
    let out = list(&bucket.url(), &[("AWS_PROFILE", "prod")], &credentials);
    check_refusal(&out, "a profile", 1, &["AWS_PROFILE is not read"]);
    assert!(!String::from_utf8_lossy(&out.stderr).contains("again later"), "{out:?}");
}

/// Lists a bucket with only these variables. In `others`, `URL` stands for the bucket, and `FILE` for a token file.
fn list_with_only(bucket: &Bucket, scheme: &str, others: &str, name: &str, value: &str) -> Output {
    let scratch = Scratch::new();
    let endpoint = bucket.endpoint();
    let file = scratch.join("token");
    std::fs::write(&file, "token").unwrap();
    let all = format!(
        "AWS_ENDPOINT_URL=URL GOOGLE_BASE_URL=URL GOOGLE_ALLOW_HTTP=true AZURE_STORAGE_ENDPOINT=URL AZURE_ALLOW_HTTP=true \
             AZURE_STORAGE_ACCOUNT_NAME=a AZURE_AUTHORITY_HOST=URL AZURITE_BLOB_STORAGE_URL=URL {others}"
    );
    let fill = |value: &str| value.replace("URL", &endpoint).replace("FILE", file.to_str().unwrap());
    let variables = all.split(' ').filter_map(|one| one.split_once('=')).map(|(name, value)| (name, fill(value)));
    let mut command = Command::new(BINARY);
    command.env_clear().envs(no_cloud()).env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
    command.envs(variables).env(name, value).args(["backup", "list", "--repository", &format!("{scheme}://bucket")]);
    command.output().unwrap()
}

/// Each case has the variables that choose a source of credentials, and then the malformed one.
#[test]
fn a_malformed_variable_is_named_if_it_is_used_and_harmless_if_not() {
    const TEXT: &str = "sec ret\nsec ret";
    let bucket = Bucket::start();
    let run = |scheme, others, name, value| list_with_only(&bucket, scheme, others, name, value);
    let keys = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b";
    let client = "AZURE_CLIENT_ID=a AZURE_TENANT_ID=a AZURE_CLIENT_SECRET=b";
    let fabric = "AZURE_FABRIC_TOKEN_SERVICE_URL=URL AZURE_FABRIC_WORKLOAD_HOST=a AZURE_FABRIC_SESSION_TOKEN=a \
                  AZURE_FABRIC_CLUSTER_IDENTIFIER=a";
    for (scheme, others, name, value, code) in [
        ("s3", keys, "AWS_ACCESS_KEY_ID", TEXT, 1),
        ("s3", keys, "AWS_SESSION_TOKEN", TEXT, 1),
        ("s3", keys, "AWS_REGION", "eu\nwest", 2),
        ("s3", "", "AWS_METADATA_ENDPOINT", "", 1),
        ("s3", "", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", TEXT, 1),
        (
            "s3",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=FILE",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "127.0.0.1:1/agent",
            1,
        ),
        ("s3", "AWS_ROLE_ARN=a AWS_WEB_IDENTITY_TOKEN_FILE=FILE", "AWS_ENDPOINT_URL_STS", "127.0.0.1:1", 1),
        ("gs", "", "GOOGLE_BEARER_TOKEN", TEXT, 1),
        ("gs", "", "GCE_METADATA_HOST", "127.0.0.1:1\n", 1),
        ("gs", "", "GCE_METADATA_IP", "", 1),
        ("gs", "GOOGLE_BEARER_TOKEN=a", "GOOGLE_BASE_URL", "127.0.0.1:1", 2),
        ("az", "", "AZURE_STORAGE_TOKEN", TEXT, 1),
        ("az", "", "IDENTITY_ENDPOINT", "127.0.0.1:1/token", 1),
        ("az", "", "AZURE_STORAGE_ACCOUNT_KEY", TEXT, 2),
        ("az", "", "AZURE_STORAGE_SAS_KEY", TEXT, 2),
        ("az", "", "IDENTITY_HEADER", TEXT, 1),
        ("az", client, "AZURE_TENANT_ID", "<your tenant>", 1),
        (
            "az",
            "AZURE_CLIENT_ID=a AZURE_TENANT_ID=a AZURE_FEDERATED_TOKEN_FILE=FILE",
            "AZURE_AUTHORITY_HOST",
            "127.0.0.1:1",
            1,
        ),
        ("az", fabric, "AZURE_FABRIC_SESSION_TOKEN", TEXT, 1),
        ("az", "AZURE_STORAGE_ACCOUNT_KEY=a2V5", "AZURE_STORAGE_ACCOUNT_NAME", TEXT, 2),
        ("az", "AZURE_STORAGE_USE_EMULATOR=1", "AZURE_STORAGE_TOKEN", TEXT, 2),
        ("az", "AZURE_STORAGE_USE_EMULATOR=1", "AZURITE_BLOB_STORAGE_URL", "localhost:1", 2),
    ] {
        let out = run(scheme, others, name, value);
        check_refusal(&out, name, code, &[&format!("{name} must")]);
        assert!(!String::from_utf8_lossy(&out.stderr).contains("sec ret"), "{out:?}");
    }
    assert!(bucket.requests().is_empty());
    for (scheme, others, name, value) in [
        ("s3", keys, "AWS_METADATA_ENDPOINT", TEXT),
        ("s3", keys, "AWS_DEFAULT_REGION", "eu\n"),
        ("gs", "GOOGLE_BEARER_TOKEN=a", "GCE_METADATA_HOST", TEXT),
        ("az", "AZURE_STORAGE_ACCOUNT_KEY=a2V5", "AZURE_AUTHORITY_HOST", TEXT),
    ] {
        check_refusal(&run(scheme, others, name, value), name, 1, &[REACHED]);
    }
}

#[test]
fn a_malformed_token_from_the_metadata_service_of_google_or_azure_is_an_error() {
    let bucket = Bucket::start();
    let endpoint = bucket.endpoint();
    bucket.answer(|_| Some(Answer::new(200, r#"{"access_token":"a\nb","expires_in":3600,"expires_on":"4000000000"}"#)));
    for (scheme, name, value) in
        [("gs", "GCE_METADATA_HOST", &endpoint["http://".len()..]), ("az", "IDENTITY_ENDPOINT", &endpoint)]
    {
        check_refusal(
            &list_with_only(&bucket, scheme, "", name, value),
            name,
            1,
            &["the token must", "start the program again"],
        );
    }
}

#[tokio::test]
async fn google_cloud_storage_takes_the_backups_of_a_node() {
    const URL: &str = "gs://bucket/prod";
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let variables =
        [("GOOGLE_BASE_URL", &*bucket.endpoint()), ("GOOGLE_ALLOW_HTTP", "true"), ("GOOGLE_BEARER_TOKEN", "token")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let run = |args: &[&str]| {
        let mut command = Command::new(BINARY);
        let out =
            command.args(args).args(["--repository", URL]).envs(no_cloud()).envs(variables.clone()).output().unwrap();
        assert!(out.status.success(), "{args:?}: {out:?}");
    };
    let mut node = TestNode::new(&scratch, 1, &["--repository", URL]);
    node.env.extend(variables.clone());
    node.start();
    let mut large = vec![0; 9 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut large);
    mainstay_client::Client::connect([node.client.clone()]).unwrap().put("large", large.clone()).await.unwrap();
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.archived("last").await;
    node.stop();
    // This store cannot complete an upload in parts conditionally, so the log must not use them.
    let has_parts =
        |kind| bucket.requests().iter().any(|r| r.object().starts_with(kind) && r.parameter("partNumber").is_some());
    assert!(has_parts("prod/sst/") && !has_parts("prod/wal/"));
    assert!(bucket.requests().iter().any(|r| r.method == "DELETE" && r.object().starts_with("prod/probe/")));

    run(&["backup", "verify"]);
    node.data = scratch.join("restored");
    run(&["restore", "--to-latest", "--data", node.data.to_str().unwrap()]);
    node.args.push("--take-over".to_owned());
    node.start();
    assert!(node.run(&["get", "large"]).stdout == large && node.run(&["get", "last"]).status.success());
    node.archived("restored").await;
}

#[tokio::test]
#[ignore = "needs root on Linux"]
async fn status_and_doctor_name_the_option_that_a_mount_of_nfs_lacks() {
    let scratch = Scratch::new();
    let table = scratch.join("mounts");
    let mount = |options| {
        std::fs::write(&table, format!("nas:/ {} nfs4 {options} 0 0\n", scratch.join("bucket").display())).unwrap()
    };
    std::fs::create_dir(scratch.join("bucket")).unwrap();
    mount("rw,hard");
    let script = format!(r#"mount --bind '{}' /proc/$$/mounts && exec "$0" "$@""#, table.display());
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.under = ["unshare", "-m", "sh", "-c", &script].map(str::to_owned).into();
    let doctor = [BINARY, "doctor", "--repository", &scratch.bucket(), "--data", node.data.to_str().unwrap()];
    let out = Command::new("unshare").args(&node.under[1..]).args(doctor).output().unwrap();
    assert!(String::from_utf8_lossy(&out.stdout).contains("lookupcache=positive"), "{out:?}");
    node.start();
    node.attention(&["node 1", "lookupcache=positive"]).await;
    mount("rw,hard,lookupcache=pos");
    node.attention(&[]).await;
}

/// Returns what `doctor` says about a bucket that does not implement some requests.
fn doctor_without(is_missing: fn(&Request) -> bool) -> (Bucket, serde_json::Value) {
    doctor(move |request| is_missing(request).then(|| Answer::refusal(501, "NotImplemented", "Not implemented.")))
}

fn doctor(answer: impl Fn(&Request) -> Option<Answer> + Send + Sync + 'static) -> (Bucket, serde_json::Value) {
    let bucket = Bucket::start();
    bucket.answer(answer);
    let found = finding("repository", &["--repository", &bucket.url(), "--timeout", "60s"]);
    assert_eq!(bucket.names(""), [""; 0]);
    (bucket, found)
}

/// Returns the result of one check of `doctor` with these arguments.
fn finding(check: &str, args: &[&str]) -> serde_json::Value {
    let scratch = Scratch::new();
    let data = scratch.join("data").display().to_string();
    let report = json(&[&["doctor", "--data", &data], args].concat(), &[0, 3, 4]);
    report["findings"].as_array().unwrap().iter().find(|f| f["check"] == check).unwrap().clone()
}

/// The checks of the store itself fail in the tests of the backup crate.
#[test]
fn doctor_finds_a_repository_that_is_missing_silent_or_unfit_for_the_settings() {
    let undeletable = Bucket::start();
    undeletable.set(Behavior { no_delete: true, ..Behavior::default() });
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = undeletable.url();
    let silent = format!("--repository s3://bucket?endpoint=http://{} --timeout 1s", listener.local_addr().unwrap());
    let pruned = format!("--repository {url} --timeout 60s --set backup.keep=7d");
    let own_copy = format!("--repository {url} --set copy.repository={url}");
    let copy = format!("s3://bucket/copy?endpoint={}", undeletable.endpoint());
    let pruned_copy = format!("--repository {url} --timeout 60s --set copy.repository={copy} --set copy.keep=7d");
    for (args, check, result, says) in [
        ("", "repository", "warning", "all data is lost"),
        (&silent, "repository", "problem", "no answer within 1 s"),
        (&pruned, "repository", "warning", "cannot prune"),
        (&own_copy, "copy", "problem", "the repository itself"),
        (&pruned_copy, "copy", "warning", "cannot prune"),
    ] {
        let found = finding(check, &args.split_whitespace().collect::<Vec<_>>());
        assert!(found["result"] == result && found.to_string().contains(says), "{args}: {found}");
    }
}

#[test]
fn doctor_says_that_uploads_in_parts_are_not_exclusive() {
    let (_, found) = doctor_without(|r| r.parameter("uploadId").is_some() && r.headers.contains_key("if-none-match"));
    assert!(found["result"] == "ok" && found.to_string().contains("parts are not exclusive"), "{found}");
}

#[test]
fn commands_and_nodes_refuse_a_directory_bucket_without_a_request() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let url = format!("s3://fast--usw2-az1--x-s3/prod?endpoint={}", bucket.endpoint());
    let data = scratch.join("data").display().to_string();
    for command in [&["backup", "list"][..], &["doctor", "--data", &data], &["server", "--data", &data]] {
        let out = mainstay(&[command, &["--repository", &url]].concat());
        check_refusal(&out, command[0], 2, &["directory bucket", "not in the order", "general purpose bucket"]);
    }
    assert!(bucket.requests().is_empty());
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
fn doctor_tries_each_kind_of_request() {
    for (is_missing, says) in [
        ((|r| r.headers.contains_key("if-none-match")) as fn(&Request) -> bool, "conditional writes"),
        (|r| r.parameter("uploads").is_some(), "multipart uploads"),
        (|r| r.parameter("partNumber").is_some(), "multipart uploads"),
        (|r| r.method == "POST" && r.parameter("uploadId").is_some(), "multipart uploads"),
        (|r| r.parameter("delimiter").is_some(), "cannot list"),
        (|r| r.headers.contains_key("range"), "cannot read"),
    ] {
        let (_, found) = doctor_without(is_missing);
        assert!(found["result"] == "problem" && found.to_string().contains(says), "{says}: {found}");
    }
    let (_, found) = doctor(|request| request.headers.contains_key("range").then(|| Answer::new(200, "everything")));
    assert!(found["fix"].as_str().unwrap().contains("range reads"), "{found}");
}

#[tokio::test]
async fn a_store_that_rejects_only_the_checksums_of_parts_takes_large_backups() {
    let (bucket, found) =
        doctor_without(|r| r.parameter("partNumber").is_some() && r.headers.contains_key("x-amz-checksum-sha256"));
    assert_eq!(found["result"], "ok", "{found}");
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url()]);
    node.start();
    let client = mainstay_client::Client::connect([node.client.clone()]).unwrap();
    let mut value = vec![0; 10 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut value);
    client.put("key", value).await.unwrap();
    succeed(&["backup", "create", "--endpoints", &node.client]);
    succeed(&["backup", "verify", "--repository", &bucket.url()]);
    let requests = bucket.requests();
    assert!(requests.iter().any(|r| r.object().starts_with("sst/") && r.parameter("partNumber").is_some()));
    let mut single = requests.iter().filter(|r| r.method == "PUT" && r.parameter("partNumber").is_none());
    assert!(single.all(|r| r.headers.contains_key("x-amz-checksum-sha256")));
}

/// Leaves what file managers and NFS do, in this directory and all below it.
fn litter(dir: &std::path::Path) {
    for entry in std::fs::read_dir(dir).unwrap().flatten().filter(|entry| entry.path().is_dir()) {
        litter(&entry.path());
    }
    std::fs::create_dir(dir.join(".snapshot")).unwrap();
    for name in [".DS_Store", ".nfs0001", "._repo.json", "Thumbs.db", "desktop.ini", ".snapshot/hourly"] {
        std::fs::write(dir.join(name), "view").unwrap();
    }
}

#[tokio::test]
async fn files_of_other_programs_are_ignored_and_a_prune_that_keeps_failing_shows_in_status() {
    let scratch = Scratch::new();
    // A dot above the root of the repository means nothing.
    let dir = scratch.join(".backups");
    let copy = scratch.bucket();
    let url = format!("file://{}", dir.display());
    let mut node = TestNode::new(&scratch, 1, &["--repository", &url, "--set", "backup.keep=7d"]);
    node.start();
    node.archived("first").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.archived("second").await;
    node.stop();
    litter(&dir);
    assert!(succeed(&["restore", "--repository", &url, "--to-latest", "--prefix", ""]).contains("second"));
    succeed(&["backup", "verify", "--repository", &url]);
    succeed(&["backup", "copy", "--repository", &url, "--to", &copy]);
    let mut standby = TestNode::new(&scratch, 2, &["--repository", &url, "--standby"]);
    standby.start();
    until("the standby", async || standby.run(&["get", "second", "--stale"]), |out| out.status.success()).await;
    standby.promote("--exercise");

    let unknown = dir.join("base/of-a-newer-release");
    std::fs::write(&unknown, "").unwrap();
    node.env.push((mainstay_backup::timers::VARIABLE.to_owned(), "1".to_owned()));
    node.start();
    node.attention(&["cannot delete old backups", "of-a-newer-release", "upkeep-failing"]).await;
    std::fs::remove_file(unknown).unwrap();
    node.attention(&[]).await;
    assert!(dir.join("base/.DS_Store").exists());
}
