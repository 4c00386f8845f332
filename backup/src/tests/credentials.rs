//! Credentials that change while a repository is open, or that cannot be sent.

#![allow(clippy::disallowed_methods, reason = "the tests write real token files")]

use std::path::Path;

use mainstay_bucket::{Answer, Bucket};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

use super::in_bucket_as;
use crate::names::ObjectName;
use crate::repository::Repository;

const PAST: &str = "2001-01-01T00:00:00Z";
const FUTURE: &str = "2100-01-01T00:00:00Z";

fn role(key: &str, token: &str, expiration: &str) -> Answer {
    let role =
        serde_json::json!({"AccessKeyId": key, "SecretAccessKey": "s", "Token": token, "Expiration": expiration});
    Answer::new(200, role.to_string())
}

/// Returns a repository whose agent is the path `/agent` of its bucket.
fn in_container(bucket: &Bucket, token_file: &Path) -> Repository {
    let builder = AmazonS3Builder::new()
        .with_config(AmazonS3ConfigKey::ContainerCredentialsFullUri, format!("{}/agent", bucket.endpoint()))
        .with_config(AmazonS3ConfigKey::ContainerAuthorizationTokenFile, token_file.display().to_string());
    in_bucket_as(bucket, "p", builder)
}

/// Sends a request. Returns its header `authorization`, or the error.
async fn login(bucket: &Bucket, repository: &Repository) -> Result<String, String> {
    repository.stored(false).await.unwrap().size(&ObjectName::Repo).await.map_err(|e| e.to_string())?;
    Ok(bucket.requests().pop().unwrap().headers.remove("authorization").unwrap())
}

#[tokio::test]
async fn a_token_file_can_be_rewritten_with_any_content() {
    let bucket = Bucket::start();
    let dir = tempfile::tempdir().unwrap();
    // The access key shows which token the agent has received.
    bucket.answer(|request| {
        let token = &request.headers["authorization"];
        (request.target == "/agent").then(|| role(token, "t", if token == "lasting" { FUTURE } else { PAST }))
    });
    let file = dir.path().join("token");
    let repository = in_container(&bucket, &file);
    assert!(login(&bucket, &repository).await.unwrap_err().contains(file.to_str().unwrap()));
    for content in [&b"secret\nsecret"[..], b"secret\0", b"\xff\xfes\0", &b"secret".repeat(1 << 20)] {
        std::fs::write(&file, content).unwrap();
        let error = login(&bucket, &repository).await.unwrap_err();
        assert!(error.contains(file.to_str().unwrap()) && !error.contains("secret"), "{error}");
    }
    for (content, token) in
        [("one", "one"), ("two\n", "two"), ("\u{feff} three\r\n\r\n", "three"), ("lasting", "lasting")]
    {
        std::fs::write(&file, content).unwrap();
        let renewed =
            async { while !login(&bucket, &repository).await.unwrap().contains(&format!("Credential={token}/")) {} };
        tokio::time::timeout(std::time::Duration::from_secs(120), renewed).await.expect(token);
    }
    std::fs::remove_file(&file).unwrap();
    assert!(login(&bucket, &repository).await.unwrap().contains("Credential=lasting/"));
}

#[tokio::test]
async fn a_malformed_answer_of_an_agent_is_an_error_until_the_next_one() {
    let bucket = Bucket::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "token").unwrap();
    let repository = in_container(&bucket, file.path());
    for (answer, says) in [
        (role("secret\n", "t", FUTURE), "access key"),
        (role("key", "secret\n", FUTURE), "session token"),
        (role("key", "secret", "soon"), "no credentials"),
        (Answer::new(200, "\"secret\""), "no credentials"),
        (Answer::new(200, vec![b' '; 1 << 20]), "too long"),
        (Answer::new(401, "The token has expired."), "401 Unauthorized: The token has expired."),
    ] {
        bucket.answer(move |_| Some(answer.clone()));
        let error = login(&bucket, &repository).await.unwrap_err();
        assert!(error.contains(says) && !error.contains("secret"), "{says}: {error}");
    }
    bucket.answer(|request| (request.target == "/agent").then(|| role("key", "t", FUTURE)));
    assert!(login(&bucket, &repository).await.unwrap().contains("Credential=key/"));
}

#[tokio::test]
async fn a_malformed_answer_of_the_metadata_service_is_an_error() {
    const PAGE: &str = "<html>\n<p>Please log in</p>\n</html>";
    let bucket = Bucket::start();
    for (token, name, session, works) in [
        (PAGE, "name", "t", false),
        ("t", "two names", "t", false),
        ("t", "name", "t\n", false),
        ("t\n", "name\n", "t", true),
    ] {
        bucket.answer(move |request| match request.target.strip_prefix("/latest/")? {
            "api/token" => Some(Answer::new(200, token)),
            path if path.ends_with('/') => Some(Answer::new(200, name)),
            _ => Some(role("key", session, FUTURE)),
        });
        let sent = login(&bucket, &in_bucket_as(&bucket, "p", AmazonS3Builder::new())).await;
        assert_eq!(sent.is_ok(), works, "{token} {name} {session}: {sent:?}");
    }
}
