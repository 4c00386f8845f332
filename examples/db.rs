//! Writes a key to an embedded database with backups in the directory `data`, and lists it. The README shows this program.

use mainstay_backup::Backups;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("MAINSTAY_REPOSITORY")?; // s3://bucket/app, or file:///dir
    let (db, backups) = Backups::builder(url).open("data")?; // on an empty disk, this restores
    db.put("user/1", "Ada")?; // synced, and archived within about a second
    for entry in db.prefix("user/") {
        let entry = entry?;
        println!("{} is {}", str::from_utf8(entry.key())?, str::from_utf8(entry.value())?);
    }
    Ok(backups.close(db)?)
}
