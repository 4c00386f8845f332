//! A small S3 server on 127.0.0.1, whose answers a test can replace.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use object_store::aws::AmazonS3Builder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::Repository;
use crate::repository::access::RetryPolicy;
use crate::repository::url::s3_with;

/// A request.
#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub(super) method: String,
    /// The path and the query.
    pub(super) target: String,
    /// Names are in lower case.
    pub(super) headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// A status with its reason, and the body.
pub(super) type Answer = (&'static str, Vec<u8>);

type Override = Box<dyn Fn(&Request) -> Option<Answer> + Send>;

/// An answer of S3 with an error.
pub(super) fn refusal(status: &'static str, code: &str, message: &str) -> Answer {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>").into_bytes())
}

#[derive(Default)]
struct State {
    /// The objects by path.
    objects: BTreeMap<String, Vec<u8>>,
    requests: Vec<Request>,
    answer: Option<Override>,
}

/// The server. Clones share its state.
#[derive(Clone)]
pub(super) struct S3Server {
    port: u16,
    state: Arc<Mutex<State>>,
}

impl S3Server {
    pub(super) async fn start() -> Self {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let this = Self { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let server = this.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(stream));
            }
        });
        this
    }

    /// Replaces the answers for which `answer` returns one.
    pub(super) fn answer(&self, answer: impl Fn(&Request) -> Option<Answer> + Send + 'static) {
        self.state.lock().unwrap().answer = Some(Box::new(answer));
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }

    /// Returns the paths of all objects.
    pub(super) fn objects(&self) -> Vec<String> {
        self.state.lock().unwrap().objects.keys().cloned().collect()
    }

    /// Cuts off the end of an object.
    pub(super) fn truncate(&self, path: &str, length: usize) {
        self.state.lock().unwrap().objects.get_mut(path).unwrap().truncate(length);
    }

    /// Returns a repository with the prefix `path`. It does not retry by itself.
    pub(super) fn repository(&self, path: &str) -> Repository {
        self.repository_with(path, AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret"))
    }

    /// As [`S3Server::repository`], with the credentials of `builder`. This server is also its metadata service.
    pub(super) fn repository_with(&self, path: &str, builder: AmazonS3Builder) -> Repository {
        let url = format!("s3://bucket/{path}");
        let endpoint = format!("http://127.0.0.1:{}", self.port);
        let store = s3_with(builder.with_metadata_endpoint(&endpoint), &format!("{url}?endpoint={endpoint}"));
        let policy = RetryPolicy { retries: 0, ..RetryPolicy::default() };
        Repository::in_store(store, &url, mainstay_engine::Env::real(), policy, None)
    }

    async fn serve(self, mut stream: TcpStream) {
        let mut read = Vec::new();
        while let Some(request) = next_request(&mut stream, &mut read).await {
            let is_head = request.method == "HEAD";
            let (status, body) = self.handle(request);
            let time = "last-modified: Mon, 01 Jan 2024 00:00:00 GMT\r\netag: \"1\"";
            let head = format!("HTTP/1.1 {status}\r\n{time}\r\ncontent-length: {}\r\n\r\n", body.len());
            let body = if is_head { Vec::new() } else { body };
            if stream.write_all(&[head.into_bytes(), body].concat()).await.is_err() {
                return;
            }
        }
    }

    fn handle(&self, request: Request) -> Answer {
        let mut state = self.state.lock().unwrap();
        state.requests.push(request.clone());
        if let Some(answer) = state.answer.as_ref().and_then(|answer| answer(&request)) {
            return answer;
        }
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        let path = path.trim_start_matches("/bucket").trim_start_matches('/').replace("%23", "#");
        let missing = refusal("404 Not Found", "NoSuchKey", "The specified key does not exist.");
        match request.method.as_str() {
            "PUT" if request.headers.contains_key("if-none-match") && state.objects.contains_key(&path) => {
                refusal("412 Precondition Failed", "PreconditionFailed", "It exists.")
            }
            "PUT" => {
                state.objects.insert(path, request.body);
                ("200 OK", Vec::new())
            }
            "DELETE" => {
                state.objects.remove(&path);
                ("204 No Content", Vec::new())
            }
            "POST" => {
                let body = String::from_utf8(request.body).unwrap();
                let mut deleted = String::new();
                for key in body.split("<Key>").skip(1).filter_map(|rest| rest.split("</Key>").next()) {
                    state.objects.remove(key);
                    deleted.push_str(&format!("<Deleted><Key>{key}</Key></Deleted>"));
                }
                ("200 OK", format!("<DeleteResult>{deleted}</DeleteResult>").into_bytes())
            }
            "GET" if query.contains("list-type=2") => ("200 OK", list(&state.objects, query)),
            _ => match (state.objects.get(&path), request.headers.get("range")) {
                (None, _) => missing,
                (Some(object), None) => ("200 OK", object.clone()),
                (Some(object), Some(range)) => part(object, range),
            },
        }
    }
}

/// Returns a range such as `bytes=3-8`, as S3 does.
fn part(object: &[u8], range: &str) -> Answer {
    let (start, end) = range.trim_start_matches("bytes=").split_once('-').unwrap();
    let start: usize = start.parse().unwrap();
    let end = end.parse::<usize>().unwrap().min(object.len().saturating_sub(1));
    match object.get(start..=end) {
        Some(part) if start < object.len() => {
            let head = format!("206 Partial Content\r\ncontent-range: bytes {start}-{end}/{}", object.len());
            (Box::leak(head.into_boxed_str()), part.to_vec())
        }
        _ => refusal("416 Requested Range Not Satisfiable", "InvalidRange", "The requested range is not satisfiable"),
    }
}

fn list(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> Vec<u8> {
    let parameter = |name: &str| {
        let value = query.split('&').find_map(|p| p.strip_prefix(&format!("{name}=")));
        value.unwrap_or_default().replace("%2F", "/").replace("%23", "#")
    };
    let prefix = parameter("prefix");
    let after = parameter("start-after");
    let entry = |(path, bytes): (&String, &Vec<u8>)| {
        let size = bytes.len();
        format!(
            "<Contents><Key>{path}</Key><LastModified>2024-01-01T00:00:00.000Z</LastModified><Size>{size}</Size></Contents>"
        )
    };
    let found = objects.iter().filter(|(path, _)| path.starts_with(&prefix) && **path > after).map(entry);
    format!("<ListBucketResult>{}</ListBucketResult>", found.collect::<String>()).into_bytes()
}

/// Reads the next request of a connection. `read` holds what was read after the one before.
async fn next_request(stream: &mut TcpStream, read: &mut Vec<u8>) -> Option<Request> {
    let head = loop {
        if let Some(end) = read.windows(4).position(|w| w == b"\r\n\r\n") {
            break String::from_utf8(read.drain(..end + 4).collect()).unwrap();
        }
        if stream.read_buf(read).await.ok()? == 0 {
            return None;
        }
    };
    let mut lines = head.lines();
    let mut first = lines.next()?.split(' ').map(str::to_owned);
    let mut request = Request { method: first.next()?, target: first.next()?, ..Request::default() };
    let headers = lines.filter_map(|line| line.split_once(": "));
    request.headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let length = request.headers.get("content-length").map_or(0, |n| n.parse().unwrap());
    while read.len() < length {
        if stream.read_buf(read).await.ok()? == 0 {
            return None;
        }
    }
    request.body = read.drain(..length).collect();
    Some(request)
}
