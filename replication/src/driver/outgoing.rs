//! The sending end of a transfer to another node.
//!
//! The sender runs in a thread that may block. It does not wait forever for a receiver whose disk hangs, and a transfer
//! that ended early never looks complete to the receiver.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;

/// How long the receiver may accept nothing: longer than a slow disk takes to sync a large table.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// Maximum number of parts that wait for the receiver.
const WINDOW: usize = 4;

/// What the receiver gets: parts, and at the end perhaps the reason why no more come.
pub(super) type Parts<T> = mpsc::Receiver<Result<T, String>>;

enum Item<T> {
    Part(T),
    Done,
    Failed(String),
}

/// The sender's end. Dropped before [`Outgoing::end`], it tells the receiver that the transfer broke off.
pub(super) struct Outgoing<T>(mpsc::Sender<Item<T>>);

/// Creates both ends of a transfer.
pub(super) fn outgoing<T: Send + 'static>(patience: Duration) -> (Outgoing<T>, Parts<T>) {
    let (items, queue) = mpsc::channel(1);
    let (parts, receiver) = mpsc::channel(WINDOW + 1);
    // The news of a failure must not wait for the receiver.
    let last = parts.clone().try_reserve_owned();
    // Timers need a task: in the sender's thread they would panic when the runtime shuts down.
    tokio::spawn(async move {
        if let (Some(why), Ok(room)) = (forward(queue, parts, patience).await, last) {
            room.send(Err(why));
        }
    });
    (Outgoing(items), receiver)
}

/// Passes the parts on. Returns why the receiver did not get all of them.
async fn forward<T>(
    mut queue: mpsc::Receiver<Item<T>>,
    parts: mpsc::Sender<Result<T, String>>,
    patience: Duration,
) -> Option<String> {
    loop {
        match queue.recv().await {
            Some(Item::Part(part)) => match parts.send_timeout(Ok(part), patience).await {
                Ok(()) => {}
                Err(SendTimeoutError::Closed(_)) => return None,
                Err(SendTimeoutError::Timeout(_)) => {
                    return Some(format!("the receiver accepted nothing for {patience:?}"));
                }
            },
            Some(Item::Done) => return None,
            Some(Item::Failed(why)) => return Some(why),
            None => return Some("the transfer broke off at the sender".to_owned()),
        }
    }
}

impl<T> Outgoing<T> {
    /// Sends a part. Blocks until there is room.
    ///
    /// # Errors
    /// The receiver closed the connection, or accepts nothing. Send no more then.
    pub(super) fn send(&self, part: T) -> Result<(), String> {
        let sent = self.0.blocking_send(Item::Part(part));
        sent.map_err(|_| "the receiver closed the connection, or its disk hangs".to_owned())
    }

    /// Ends the transfer: everything was sent, or the reason why not. Blocks.
    pub(super) fn end(self, ended: Result<(), String>) {
        let item = ended.map_or_else(Item::Failed, |()| Item::Done);
        let _ = self.0.blocking_send(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    /// Sends numbers until that fails.
    fn endless(out: Outgoing<u64>) -> String {
        for n in 0.. {
            if let Err(why) = out.send(n) {
                out.end(Err(why.clone()));
                return why;
            }
        }
        unreachable!("it ends");
    }

    #[tokio::test]
    async fn a_receiver_that_accepts_nothing_is_given_up_and_sees_that_the_transfer_is_not_complete() {
        let (out, mut peer) = outgoing(Duration::from_millis(50));
        let sending = tokio::task::spawn_blocking(move || endless(out));
        let sent = tokio::time::timeout(Duration::from_secs(60), sending).await.expect("waits forever").unwrap();
        assert!(sent.contains("its disk hangs"), "{sent}");
        for n in 0..WINDOW as u64 {
            assert_eq!(peer.recv().await, Some(Ok(n)));
        }
        assert_eq!(peer.recv().await, Some(Err("the receiver accepted nothing for 50ms".to_owned())));
        assert_eq!(peer.recv().await, None);
    }

    #[tokio::test]
    async fn a_transfer_ends_without_an_error_only_when_everything_was_sent() {
        for (ended, heard) in [(Ok(()), None), (Err("damaged".to_owned()), Some(Err("damaged".to_owned())))] {
            let (out, mut peer) = outgoing(LONG);
            let sending = tokio::task::spawn_blocking(move || {
                out.send(7).unwrap();
                out.end(ended);
            });
            assert_eq!((peer.recv().await, peer.recv().await), (Some(Ok(7)), heard));
            sending.await.unwrap();
        }
        let (out, mut peer) = outgoing::<u64>(LONG);
        drop(out);
        assert!(peer.recv().await.unwrap().unwrap_err().contains("broke off"));
        let (out, peer) = outgoing(LONG);
        drop(peer);
        assert!(tokio::task::spawn_blocking(move || endless(out)).await.unwrap().contains("closed"));
    }
}
