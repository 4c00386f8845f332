//! Sells ten seats to twelve buyers who all come at once, then lists the sales in order.

use futures::TryStreamExt;
use mainstay_client::{Client, Condition, Error, ErrorKind, Operation, Watch, Write};

/// Returns the seat, or `None` if all are taken.
async fn buy(client: Client, buyer: String) -> Result<Option<String>, Error> {
    for number in 1..=10 {
        let seat = format!("seat/{number:02}");
        let sale = Write::new().condition(Condition::absent(seat.as_str())).put(seat.as_str(), buyer.as_str());
        match client.write(sale).await {
            Ok(_) => return Ok(Some(seat)),
            Err(e) if e.kind() == ErrorKind::ConditionFailed => {} // Another buyer has this seat.
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect(std::env::args().skip(1))?;
    let first = client.put("sale/state", "open").await?.lsn;

    let buyers = (1..=12).map(|n| buy(client.clone(), format!("buyer {n}")));
    let seats = futures::future::try_join_all(buyers).await?;
    println!("{} of {} buyers got a seat", seats.iter().flatten().count(), seats.len());

    let last = client.put("sale/state", "closed").await?.lsn;
    let mut sales = client.watch_with(Watch::prefix("seat/").after(first).until(last)).await?;
    while let Some(sale) = sales.try_next().await? {
        for operation in sale.operations {
            if let Operation::Put { key, value, .. } = operation {
                println!("{} sold to {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
            }
        }
    }
    Ok(())
}
