//! A server behind TLS offers to bind the login to that channel (SCRAM-SHA-256-PLUS). The proxy's client has another channel, or none, and
//! libpq gives up at such an offer: it is taken out.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Talk;

/// Of a greeting, and of what a server first answers.
const BYTES_MAX: u32 = 10_000;
/// How "AuthenticationSASL" begins; the names of mechanisms follow.
const SASL: [u8; 4] = [0, 0, 0, 10];

/// Passes the client's greeting on, and what the server answers up to its offer.
pub(crate) async fn begin_unbound<C, S>(client: &mut C, server: &mut S) -> io::Result<Talk>
where
    C: AsyncRead + AsyncWrite + Unpin,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut talk = Talk::default();
    let greeting = with_length(&body(client).await?);
    talk.ask(&greeting);
    server.write_all(&greeting).await?;
    server.flush().await?;
    loop {
        let (kind, mut said) = (server.read_u8().await?, body(server).await?);
        if let Some(names) = said.strip_prefix(&SASL).filter(|_| kind == b'R') {
            let unbound = names
                .split_inclusive(|byte| *byte == 0)
                .filter(|name| !name.ends_with(b"-PLUS\0"));
            said = SASL.iter().chain(unbound.flatten()).copied().collect();
        }
        client
            .write_all(&[&[kind], with_length(&said).as_slice()].concat())
            .await?;
        client.flush().await?;
        // "NegotiateProtocolVersion" alone may come before the offer.
        if kind != b'v' {
            return Ok(talk);
        }
    }
}

async fn body(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from
        .read_u32()
        .await?
        .checked_sub(4)
        .filter(|length| *length <= BYTES_MAX);
    let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)? as usize];
    from.read_exact(&mut body).await?;
    Ok(body)
}

fn with_length(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 4).to_be_bytes(), body].concat()
}
