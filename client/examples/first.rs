//! Stores two files, reads them back and lists their directory.

use eggs_client::{Client, ListOptions, Replace, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::builder().address("127.0.0.1:5000").connect().await?;
    client.mkdir_all("/demo").await?;

    // Store a short file. `Replace::File` replaces an existing file, whereas the default is to fail.
    client.make("/demo/short").replace(Replace::File).file("hello").await?;

    // Write a long file piece by piece. It has no name until `finish` has returned.
    let mut writer = client.make("/demo/long").replace(Replace::File).writer().await?;
    for line in 0..100_000 {
        writer.write(format!("line {line}\n").as_bytes()).await?;
    }
    let published = writer.finish().await?;
    println!("{} bytes, CRC-32 {:08x}", published.size, published.crc);

    // Read a whole file of at most 1 MiB, and then part of a file.
    let contents = client.open("/demo/short").await?.read_all(1 << 20).await?;
    let part = client.open("/demo/long").await?.read_at(5, 10).await?;
    println!("{contents:?} {part:?}");

    let mut listing =
        client.list("/demo", ListOptions { attributes: true, ..ListOptions::default() }).await?;
    while let Some(entry) = listing.next().await? {
        let size = entry.metadata.as_ref().map_or(0, |metadata| metadata.size);
        println!("{} {size}", entry.name_lossy());
    }

    match client.unlink("/demo/nothing").await {
        Err(error) if error.is_not_found() => println!("{error}"),
        other => other?,
    }
    client.close().await;
    Ok(())
}
