//! Sends HTTP requests, and controls a browser with the WebDriver protocol.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use mainstay_client::Tls;
use reqwest::header::HeaderValue;
use reqwest::{Certificate, ClientBuilder, Identity, redirect};
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use super::{PATIENCE, RUNTIME, TestNode, free_port, until};

const JSON: &str = "content-type: application/json";

/// The address of the node's HTTP port.
pub fn http(node: &TestNode) -> String {
    node.http.clone()
}

/// Sends a request. Returns the status code, the headers as lines in lower case, and the body.
pub fn exchange(address: &str, method: &str, path: &str, headers: &[&str], body: &[u8]) -> (u16, String, Vec<u8>) {
    send(ClientBuilder::new().tls_certs_only([]), method, &format!("http://{address}{path}"), headers, body)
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
    let read = |file: &str| std::fs::read(certs.join(file)).unwrap();
    let mut client = ClientBuilder::new().tls_certs_only([Certificate::from_pem(&read("ca.crt")).unwrap()]);
    if let Some(user) = user {
        let pem = [read(&format!("{user}.crt")), read(&format!("{user}.key"))].concat();
        client = client.identity(Identity::from_pem(&pem).unwrap());
    }
    let address = address.parse::<SocketAddr>().unwrap();
    let (method, path) = line.split_once(' ').unwrap();
    let url = format!("https://{}:{}{path}", Tls::NODE_NAME, address.port());
    let (code, _, body) = send(client.resolve(Tls::NODE_NAME, address), method, &url, headers, body.as_bytes());
    (code, String::from_utf8(body).unwrap())
}

/// Sends one request on a new connection. It blocks, also in an asynchronous test.
fn send(client: ClientBuilder, method: &str, url: &str, headers: &[&str], body: &[u8]) -> (u16, String, Vec<u8>) {
    let _ = mainstay_node::net::crypto_provider().install_default();
    let client = client.no_proxy().redirect(redirect::Policy::none()).http1_only().timeout(PATIENCE).build().unwrap();
    let mut request = client.request(method.parse().unwrap(), url).header("content-length", body.len());
    for (name, value) in headers.iter().map(|header| header.split_once(':').unwrap()) {
        request = request.header(name, value.trim());
    }
    let exchange = async {
        let response = request.body(body.to_vec()).send().await?;
        let line = |(name, value): (_, &HeaderValue)| format!("{name}: {}\n", value.to_str().unwrap().to_lowercase());
        let headers = response.headers().iter().map(line).collect();
        reqwest::Result::Ok((response.status().as_u16(), headers, response.bytes().await?.to_vec()))
    };
    // A thread that runs a runtime cannot block on another one.
    std::thread::scope(|scope| scope.spawn(|| RUNTIME.block_on(exchange)).join()).unwrap().unwrap()
}

/// Sends a request. Returns the status code and the body.
pub fn request(address: &str, method: &str, path: &str, headers: &[&str], body: &str) -> (u16, String) {
    let (code, _, body) = exchange(address, method, path, headers, body.as_bytes());
    (code, String::from_utf8(body).unwrap())
}

pub fn get(node: &TestNode, path: &str) -> (u16, String) {
    request(&http(node), "GET", path, &[], "")
}

const CLICK_ATTEMPTS: usize = 10;

/// Scrolls to an element, and discards the clicks on other elements until that element has received one.
/// The driver itself scrolls only as far as the edge of the window, where a status bar can cover the element.
const PREPARE_CLICK: &str = "
    const wanted = arguments[0];
    wanted.scrollIntoView({block: 'center'});
    window.awaitedClick = wanted;
    window.filterClick ??= (event) => {
        if (!window.awaitedClick || window.awaitedClick.contains(event.target)) {
            window.awaitedClick = null;
            return;
        }
        event.preventDefault();
        event.stopPropagation();
    };
    window.addEventListener('click', window.filterClick, {capture: true});
";

/// Browsers run one at a time. Several of them take so much processor time that the nodes of other tests miss their deadlines.
static BROWSER_LOCK: Mutex<()> = Mutex::const_new(());

/// A browser without a window.
pub struct Browser {
    driver: Child,
    address: String,
    session: String,
    _lock: MutexGuard<'static, ()>,
}

impl Browser {
    /// Starts Chromium with its driver, as soon as no other browser runs. Their versions must match.
    pub async fn start(profile: &Path) -> Self {
        let lock = BROWSER_LOCK.lock().await;
        let port = free_port();
        let driver = Command::new("chromedriver").arg(format!("--port={port}")).stdout(Stdio::null()).spawn();
        let driver = driver.expect("cannot start chromedriver");
        let address = format!("127.0.0.1:{port}");
        let mut browser = Self { driver, address, session: String::new(), _lock: lock };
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

    /// Sends a command to the driver. Returns its result, or its description of the error.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value, Value> {
        let (code, answer) = request(&self.address, method, path, &[JSON], &body.to_string());
        let value = serde_json::from_str::<Value>(&answer).unwrap()["value"].take();
        if code == 200 { Ok(value) } else { Err(value["message"].clone()) }
    }

    fn try_in_session(&self, path: &str, body: Value) -> Result<Value, Value> {
        self.call("POST", &format!("/session/{}/{path}", self.session), &body)
    }

    fn in_session(&self, path: &str, body: Value) -> Value {
        self.try_in_session(path, body).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    pub fn open(&self, url: &str) {
        self.in_session("url", json!({ "url": url }));
    }

    /// Clicks on an element as a user would. Fails if the element is not visible, or stays covered.
    pub fn click(&self, selector: &str) {
        let mut reasons = Vec::new();
        for _ in 0..CLICK_ATTEMPTS {
            match self.try_click(selector) {
                Ok(()) => return,
                Err(reason) => reasons.push(reason),
            }
        }
        panic!("{selector} takes no click: {reasons:#?}");
    }

    /// Clicks on a button that the page disables at times. A disabled button receives no click.
    pub async fn click_when_enabled(&self, selector: &str) {
        let _ = until(selector, async || self.try_click(selector), Result::is_ok).await;
    }

    /// Submits a token to the console, as soon as it asks for one.
    pub async fn sign_in(&self, token: &str) {
        self.until_value("$('login').hidden", json!(false)).await;
        self.value(&format!("$('token').value = {}", json!(token)));
        self.click("#login button");
    }

    /// Makes one attempt, which has no effect if it fails. The driver finds the element, computes its position and clicks
    /// there in separate steps, and the page can change between any two of them.
    fn try_click(&self, selector: &str) -> Result<(), Value> {
        let found = self.in_session("element", json!({"using": "css selector", "value": selector}));
        let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.try_in_session("execute/sync", json!({"script": PREPARE_CLICK, "args": [found]}))?;
        self.try_in_session(&format!("element/{id}/click"), json!({}))?;
        // A click on a link leads to a new page, which has no `awaitedClick`.
        if self.value("Boolean(window.awaitedClick)") == true {
            return Err(json!("the element has moved"));
        }
        Ok(())
    }

    /// Returns the value of a JavaScript expression.
    pub fn value(&self, expression: &str) -> Value {
        self.in_session("execute/sync", json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Waits until a JavaScript expression has a value.
    pub async fn until_value(&self, expression: &str, expected: Value) {
        let what = format!("{expected} from {expression}");
        until(&what, async || self.value(expression), |value| *value == expected).await;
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
        if !self.session.is_empty() {
            // Chromium would outlive its driver. In a failed test, a second panic on this thread would abort all tests.
            let close = || self.call("DELETE", &format!("/session/{}", self.session), &json!({})).unwrap();
            let closed = std::thread::scope(|scope| scope.spawn(close).join());
            assert!(closed.is_ok() || std::thread::panicking(), "the browser does not close");
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
