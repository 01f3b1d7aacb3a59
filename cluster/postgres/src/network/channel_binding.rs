//! Removes SCRAM channel binding from the server's authentication offer.
//!
//! A server behind TLS offers to bind the login to that TLS channel (SCRAM-SHA-256-PLUS). The proxy's client uses a
//! different channel or none, and libpq aborts when it receives such an offer.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::ProtocolState;

/// Maximum size of the startup message and of the server's first responses.
const MAX_MESSAGE_BYTES: u32 = 10_000;
/// The start of an `AuthenticationSASL` message. The mechanism names follow it.
const SASL: [u8; 4] = [0, 0, 0, 10];

/// Forwards the client's startup message, then the server's responses up to its authentication offer, with the channel
/// binding mechanisms removed.
pub(crate) async fn start_without_channel_binding<C, S>(client: &mut C, server: &mut S) -> io::Result<ProtocolState>
where
    C: AsyncRead + AsyncWrite + Unpin,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut protocol = ProtocolState::default();
    let startup_message = with_length(&body(client).await?);
    protocol.on_client_bytes(&startup_message);
    server.write_all(&startup_message).await?;
    server.flush().await?;
    loop {
        let kind = server.read_u8().await?;
        let mut payload = body(server).await?;
        if let Some(names) = payload.strip_prefix(&SASL).filter(|_| kind == b'R') {
            let unbound = names
                .split_inclusive(|byte| *byte == 0)
                .filter(|name| !name.ends_with(b"-PLUS\0"));
            payload = SASL.iter().chain(unbound.flatten()).copied().collect();
        }
        client
            .write_all(&[&[kind], with_length(&payload).as_slice()].concat())
            .await?;
        client.flush().await?;
        // Only `NegotiateProtocolVersion` can precede the offer.
        if kind != b'v' {
            return Ok(protocol);
        }
    }
}

async fn body(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from
        .read_u32()
        .await?
        .checked_sub(4)
        .filter(|length| *length <= MAX_MESSAGE_BYTES);
    let mut read_body = vec![0; length.ok_or(io::ErrorKind::InvalidData)? as usize];
    from.read_exact(&mut read_body).await?;
    Ok(read_body)
}

fn with_length(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 4).to_be_bytes(), body].concat()
}
