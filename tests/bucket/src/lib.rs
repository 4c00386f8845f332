//! A bucket in memory with the XML APIs of S3 and Google Cloud Storage, on 127.0.0.1. It can behave as real ones do: far away,
//! locked against ransomware, and with lifecycle rules that delete or freeze objects. It accepts any credentials.

#![expect(clippy::disallowed_methods, reason = "a real server, with real threads and real time")]

mod api;
mod http;

use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;

pub use http::{Answer, Request};

/// How a [`Bucket`] treats requests. The default allows everything, at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Behavior {
    /// Time before each response.
    pub delay: Duration,
    /// Bytes per second that one connection carries.
    pub rate: Option<u64>,
    /// Denies uploads and deletes.
    pub read_only: bool,
    /// Denies each upload without `If-None-Match`, as a policy of S3 against overwriting does.
    pub no_overwrite: bool,
    /// Denies deletes.
    pub no_delete: bool,
    /// Lists in reverse order. The directory buckets of S3 do not keep the order either.
    pub unordered: bool,
    /// Lists the name after which a listing should start, as SeaweedFS does in a bucket with versions.
    pub inclusive: bool,
}

/// An object in a bucket.
#[derive(Clone, Debug)]
pub struct Object {
    /// The content of the object.
    pub bytes: Bytes,
    /// When the object was written.
    pub written: Timestamp,
    /// Whether the object is in cold storage, where it can be listed, but not read.
    pub is_frozen: bool,
}

/// An object in a listing: its name, its size, and when it was written.
pub type Entry = (String, usize, Timestamp);

/// Objects that are computed for each request, because they would not fit into memory. They cannot be deleted.
pub trait Generated: Send + Sync {
    /// Returns the object with this name.
    fn get(&self, name: &str) -> Option<Object>;

    /// Lists the objects in order, from the first one whose name is not before `from`.
    fn list(&self, from: &str) -> Box<dyn Iterator<Item = Entry> + '_>;
}

#[derive(Default)]
struct Contents {
    generated: Option<Arc<dyn Generated>>,
    objects: BTreeMap<String, Object>,
    /// The parts of unfinished uploads.
    uploads: BTreeMap<u64, BTreeMap<u32, Bytes>>,
    last_upload: u64,
}

type Override = Arc<dyn Fn(&Request) -> Option<Answer> + Send + Sync>;

struct Port {
    number: u16,
    contents: Arc<Mutex<Contents>>,
    behavior: Mutex<Behavior>,
    answer: Mutex<Option<Override>>,
    requests: Mutex<Vec<Request>>,
    sent_bytes: AtomicU64,
    is_closed: Arc<AtomicBool>,
}

impl Drop for Port {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(("127.0.0.1", self.number));
    }
}

/// A port of a bucket. Clones share everything. The port closes with the last one.
#[derive(Clone)]
pub struct Bucket(Arc<Port>);

impl Bucket {
    /// Starts an empty bucket.
    #[must_use]
    pub fn start() -> Self {
        Self::listen(Arc::default())
    }

    /// Opens another port to the same objects, with its own behavior and list of requests. It stands for other credentials.
    #[must_use]
    pub fn another_port(&self) -> Self {
        Self::listen(Arc::clone(&self.0.contents))
    }

    fn listen(contents: Arc<Mutex<Contents>>) -> Self {
        let bound = TcpListener::bind("127.0.0.1:0").and_then(|l| Ok((l.local_addr()?.port(), l)));
        let (number, listener) = bound.expect("a free port");
        let is_closed = Arc::new(AtomicBool::new(false));
        let port = Arc::new(Port {
            number,
            contents,
            behavior: Default::default(),
            answer: Default::default(),
            requests: Default::default(),
            sent_bytes: Default::default(),
            is_closed: Arc::clone(&is_closed),
        });
        let weak = Arc::downgrade(&port);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !is_closed.load(Ordering::Relaxed)) {
                let port = weak.clone();
                std::thread::spawn(move || serve(&port, stream));
            }
        });
        Self(port)
    }

    /// The address of this port, such as `http://127.0.0.1:4000`.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.0.number)
    }

    /// The URL of a repository whose objects have no prefix.
    #[must_use]
    pub fn url(&self) -> String {
        format!("s3://bucket?endpoint={}&region=us-east-1", self.endpoint())
    }

    /// Sets the behavior of this port.
    pub fn set(&self, behavior: Behavior) {
        *self.0.behavior.lock() = behavior;
    }

    /// Replaces the responses for which `answer` returns one. It may block, to hold a request back.
    pub fn answer(&self, answer: impl Fn(&Request) -> Option<Answer> + Send + Sync + 'static) {
        *self.0.answer.lock() = Some(Arc::new(answer));
    }

    /// The requests to this port so far, without their bodies.
    #[must_use]
    pub fn requests(&self) -> Vec<Request> {
        self.0.requests.lock().clone()
    }

    /// The size of the bodies of all responses from this port so far.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.0.sent_bytes.load(Ordering::Relaxed)
    }

    /// Adds generated objects to the stored ones. Only requests see them.
    pub fn add_generated(&self, objects: Arc<dyn Generated>) {
        self.0.contents.lock().generated = Some(objects);
    }

    /// The names of the objects that start with `prefix`, in order.
    #[must_use]
    pub fn names(&self, prefix: &str) -> Vec<String> {
        self.edit(|objects| objects.keys().filter(|name| name.starts_with(prefix)).cloned().collect())
    }

    /// Reads or changes the objects, as a lifecycle rule or a failing disk does.
    pub fn edit<T>(&self, edit: impl FnOnce(&mut BTreeMap<String, Object>) -> T) -> T {
        edit(&mut self.0.contents.lock().objects)
    }
}

fn serve(port: &Weak<Port>, stream: TcpStream) -> Option<()> {
    let mut connection = http::Connection::new(stream).ok()?;
    loop {
        let (request, body) = connection.read(|| port.upgrade()?.behavior.lock().rate).ok()?;
        let port = port.upgrade()?;
        port.requests.lock().push(request.clone());
        let behavior = *port.behavior.lock();
        let replace = port.answer.lock().clone();
        let replaced = replace.and_then(|answer| answer(&request));
        let answer = replaced.unwrap_or_else(|| api::answer(&port.contents, &behavior, &request, body));
        port.sent_bytes.fetch_add(answer.body_for(&request).len() as u64, Ordering::Relaxed);
        std::thread::sleep(behavior.delay);
        connection.write(&request, &answer, behavior.rate).ok()?;
    }
}
