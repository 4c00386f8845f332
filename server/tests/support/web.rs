//! Sends HTTP requests, and controls a browser with the WebDriver protocol.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use super::{TestNode, free_port, until};

const JSON: &str = "content-type: application/json";

/// The address of the node's HTTP port.
pub fn http(node: &TestNode) -> String {
    node.http.clone()
}

/// Sends a request. Returns the status code, the headers and the body.
pub fn exchange(address: &str, method: &str, path: &str, headers: &[&str], body: &[u8]) -> (u16, String, Vec<u8>) {
    exchange_over(TcpStream::connect(address).unwrap(), address, method, path, headers, body)
}

/// Sends a request such as `GET /metrics` over TLS. `user` names a certificate in the directory `certs`.
pub fn secure(
    address: &str,
    certs: &Path,
    user: Option<&str>,
    line: &str,
    headers: &[&str],
    body: &str,
) -> (u16, String) {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certs.join("ca.crt")).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match user.map(|name| certs.join(name)) {
        Some(file) => {
            let chain = vec![CertificateDer::from_pem_file(file.with_extension("crt")).unwrap()];
            config
                .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(file.with_extension("key")).unwrap())
                .unwrap()
        }
        None => config.with_no_client_auth(),
    };
    let tls =
        rustls::ClientConnection::new(config.into(), mainstay_client::Tls::NODE_NAME.try_into().unwrap()).unwrap();
    let stream = rustls::StreamOwned::new(tls, TcpStream::connect(address).unwrap());
    let (method, path) = line.split_once(' ').unwrap();
    let (code, _, body) = exchange_over(stream, address, method, path, headers, body.as_bytes());
    (code, String::from_utf8(body).unwrap())
}

fn exchange_over(
    mut stream: impl Read + Write,
    address: &str,
    method: &str,
    path: &str,
    headers: &[&str],
    body: &[u8],
) -> (u16, String, Vec<u8>) {
    let host =
        if headers.iter().any(|h| h.starts_with("host:")) { String::new() } else { format!("host: {address}\r\n") };
    let headers: String = headers.iter().map(|h| format!("{h}\r\n")).collect();
    let length = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\n{host}connection: close\r\ncontent-length: {length}\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(body).unwrap();
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).unwrap() > 0, "{method} {path}: the answer ended after {head:?}");
    }
    let head = head.to_lowercase();
    // Chromedriver keeps the connection open, so the end of the stream is not the end of the answer.
    let length = head.lines().find_map(|l| l.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = Vec::new();
    stream.take(length.unwrap_or(u64::MAX)).read_to_end(&mut body).unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), head, body)
}

/// Sends a request. Returns the status code and the body.
pub fn request(address: &str, method: &str, path: &str, headers: &[&str], body: &str) -> (u16, String) {
    let (code, _, body) = exchange(address, method, path, headers, body.as_bytes());
    (code, String::from_utf8(body).unwrap())
}

pub fn get(node: &TestNode, path: &str) -> (u16, String) {
    request(&http(node), "GET", path, &[], "")
}

/// A browser without a window.
pub struct Browser {
    driver: Child,
    address: String,
    session: String,
}

impl Browser {
    /// Starts Chromium with its driver. Their versions must match.
    pub async fn start(profile: &Path) -> Self {
        let port = free_port();
        let driver = Command::new("chromedriver").arg(format!("--port={port}")).stdout(Stdio::null()).spawn();
        let driver = driver.expect("cannot start chromedriver");
        let address = format!("127.0.0.1:{port}");
        let mut browser = Self { driver, address, session: String::new() };
        until("chromedriver", || async { TcpStream::connect(&browser.address).is_ok() }, |up| *up).await;
        let flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                     --disable-component-update --disable-sync --disable-dev-shm-usage --window-size=1200,1600";
        let mut flags: Vec<_> = flags.split_whitespace().map(str::to_owned).collect();
        if rustix::process::geteuid().is_root() {
            // Chromium does not start as root otherwise.
            flags.push("--no-sandbox".to_owned());
        }
        flags.push(format!("--user-data-dir={}", profile.display()));
        let wanted = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": flags}}}});
        let (code, answer) = request(&browser.address, "POST", "/session", &[JSON], &wanted.to_string());
        let session = serde_json::from_str::<Value>(&answer).unwrap()["value"].take();
        assert_eq!(code, 200, "{answer}");
        browser.session = session["sessionId"].as_str().unwrap().to_owned();
        browser
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let (code, answer) = request(&self.address, method, path, &[JSON], &body.to_string());
        assert_eq!(code, 200, "{path}: {answer}");
        serde_json::from_str::<Value>(&answer).unwrap()["value"].take()
    }

    fn in_session(&self, path: &str, body: Value) -> Value {
        self.call("POST", &format!("/session/{}/{path}", self.session), &body)
    }

    pub fn open(&self, url: &str) {
        self.in_session("url", json!({ "url": url }));
    }

    /// Clicks on an element as a user would. Fails if the element is not visible.
    pub fn click(&self, selector: &str) {
        // The driver clicks at a position, and misses if the page has moved in that moment. A new page has no `missed`.
        // The driver itself scrolls only as far as the edge of the window, where a status bar can cover the element.
        let listen = "arguments[0].scrollIntoView({block: 'center'});
                      window.missed = true; arguments[0].addEventListener('click', () => window.missed = false)";
        for _ in 0..5 {
            let found = self.in_session("element", json!({"using": "css selector", "value": selector}));
            self.in_session("execute/sync", json!({"script": listen, "args": [found]}));
            let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap().to_owned();
            self.in_session(&format!("element/{id}/click"), json!({}));
            if self.value("window.missed") != true {
                return;
            }
        }
        panic!("{selector} takes no click");
    }

    /// Returns the value of a JavaScript expression.
    pub fn value(&self, expression: &str) -> Value {
        self.in_session("execute/sync", json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Waits until the text of an element contains `expected`.
    pub async fn until_text(&self, selector: &str, expected: &str) -> String {
        let read = || async { self.value(&format!("document.querySelector('{selector}')?.textContent")) };
        let what = format!("{expected:?} in {selector}");
        let text = until(&what, read, |text| text.as_str().is_some_and(|t| t.contains(expected))).await;
        text.as_str().unwrap().to_owned()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() && !std::thread::panicking() {
            self.call("DELETE", &format!("/session/{}", self.session), &json!({}));
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
