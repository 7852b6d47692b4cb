//! Handles the browser step of `meridian login`: opens the identity provider's login page, and receives the redirect on
//! the loopback interface.

use std::io;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use meridian_sdk::settings::env_var;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const CALLBACK_PATH: &str = "/callback";
/// Browsers also send the cookies of other local servers, so a request can be large.
const MAX_REDIRECT_REQUEST_BYTES: u64 = 256 * 1024;
const OPEN_URL_COMMAND: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

/// The authorization code, or the reason why there is none.
type AuthorizationCodeResult = Result<String, String>;

/// Returns a listener and its redirect URL. Port 0 selects a free port.
pub(super) async fn listen_for_redirect(port: u16) -> io::Result<(TcpListener, String)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    let url = format!("http://{}{CALLBACK_PATH}", listener.local_addr()?);
    Ok((listener, url))
}

/// Tries to start a browser. A failure is ignored, because the user can open the printed URL.
pub(super) fn open_in_browser(url: &str) {
    for command in env_var("BROWSER").as_deref().into_iter().chain([OPEN_URL_COMMAND]) {
        let mut words = command.split_whitespace();
        let mut browser = Command::new(words.next().unwrap_or_default());
        browser.args(words).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if browser.spawn().is_ok() {
            return;
        }
    }
}

/// Serves requests until the redirect with `state` arrives.
pub(super) async fn wait_for_authorization_code(
    listener: TcpListener,
    state: &str,
) -> AuthorizationCodeResult {
    // Connections are served concurrently, because browsers open some that they never use.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (connection, _) = accepted.map_err(|error| format!("cannot accept the browser's connection: {error}"))?;
                connections.spawn(handle_redirect_connection(connection, state.to_owned()));
            }
            Some(served) = connections.join_next() => {
                if let Ok(Some(redirect)) = served {
                    return redirect;
                }
            }
        }
    }
}

async fn handle_redirect_connection(
    mut connection: TcpStream,
    state: String,
) -> Option<AuthorizationCodeResult> {
    let mut lines = BufReader::new((&mut connection).take(MAX_REDIRECT_REQUEST_BYTES)).split(b'\n');
    let request_line = lines.next_segment().await.ok()??;
    // Read the headers too, because closing a socket with unread data resets the connection.
    while lines.next_segment().await.ok()?.is_some_and(|line| !line.trim_ascii().is_empty()) {}
    let redirect = parse_redirect(&String::from_utf8_lossy(&request_line), &state);
    let (status, text) = match &redirect {
        Some(Ok(_)) => {
            ("200 OK", "Meridian has received your login. Close this page and return to the terminal.")
        }
        Some(Err(_)) => ("200 OK", "The login failed. The terminal shows the reason."),
        None => ("404 Not Found", "This request does not belong to the running `meridian login`."),
    };
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {}\r\ncache-control: no-store\r\n\
         connection: close\r\n\r\n{text}",
        text.len()
    );
    // Ignore write errors, because the login is valid even if the browser has disconnected.
    let _ = connection.write_all(response.as_bytes()).await;
    redirect
}

/// Returns `None` if the request is not the redirect of this login.
fn parse_redirect(request_line: &str, state: &str) -> Option<AuthorizationCodeResult> {
    let target = request_line.strip_prefix("GET ")?.split(' ').next()?;
    let query = target.strip_prefix(CALLBACK_PATH)?.strip_prefix('?')?;
    let parameter = |name: &str| {
        form_urlencoded::parse(query.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    };
    if parameter("state")? != state {
        return None;
    }
    Some(match (parameter("error"), parameter("error_description")) {
        (Some(error), Some(description)) => Err(format!("{description} ({error})")),
        (Some(error), None) => Err(format!("the identity provider reported {error}")),
        (None, _) => {
            parameter("code").ok_or_else(|| "the identity provider sent no authorization code".to_owned())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_the_redirect_of_this_login() {
        let parse = |target: &str| parse_redirect(&format!("GET {target} HTTP/1.1\r"), "s");
        assert_eq!(parse("/callback?code=a%2Fb&state=s"), Some(Ok("a/b".to_owned())));
        let denied = parse("/callback?state=s&error=access_denied&error_description=not+allowed");
        assert_eq!(denied, Some(Err("not allowed (access_denied)".to_owned())));
        for target in
            ["/favicon.ico", "/callback?code=a", "/callback?error=x&state=t", "/callbacks?code=a&state=s"]
        {
            assert_eq!(parse(target), None, "{target}");
        }
    }

    #[tokio::test]
    async fn waits_past_idle_connections_and_other_requests() {
        let (listener, _) = listen_for_redirect(0).await.unwrap();
        let address = listener.local_addr().unwrap();
        let browser = async {
            let _idle = TcpStream::connect(address).await.unwrap();
            for (target, status) in [("/favicon.ico", "404"), ("/callback?code=a&state=s", "200")] {
                let mut connection = TcpStream::connect(address).await.unwrap();
                connection
                    .write_all(format!("GET {target} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
                let mut response = String::new();
                connection.read_to_string(&mut response).await.unwrap();
                assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
            }
        };
        let (code, ()) = tokio::join!(wait_for_authorization_code(listener, "s"), browser);
        assert_eq!(code, Ok("a".to_owned()));
    }
}
