//! Runs a real PostgreSQL server on loopback, using the binaries from infra/postgres/fetch.sh. The server stops when
//! dropped.

use std::io::Write as _;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use meridian_tls::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::fixture::API_KEY;

/// The user that runs PostgreSQL when the tests run as root, because PostgreSQL refuses to run as root.
const NOBODY_UID: u32 = 65534;

pub struct TestDatabase {
    dir: TempDir,
    bin_dir: PathBuf,
    runs_as_root: bool,
    pub port: u16,
    /// A UDP socket that reserves `port`. Every test binds the UDP port before using the TCP port of the same number.
    _port_lock: UdpSocket,
    /// The certificate of the CA that signed the server's certificate for 127.0.0.1.
    pub ca_certificate: String,
}

impl TestDatabase {
    pub fn start(test_name: &str) -> Option<Self> {
        let default_build_dir = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache/meridian"));
        let build_dir = std::env::var_os("MERIDIAN_BUILD").map(PathBuf::from).or_else(default_build_dir);
        let Some(bin_dir) =
            build_dir.and_then(|build_dir| build_dir.join("postgres/bin").canonicalize().ok())
        else {
            writeln!(
                std::io::stderr(),
                "SKIPPED: {test_name}: there is no PostgreSQL: run infra/postgres/fetch.sh"
            )
            .ok();
            return None;
        };
        let dir = TempDir::new_in("/tmp").unwrap();
        let validity = ValidityPeriod::from_now_for(Duration::from_secs(3600));
        let authority = CertificateAuthority::new("db.test", validity).unwrap();
        let server_certificate =
            authority.issue(&CertificateSubject::Server(vec!["127.0.0.1".into()]), validity).unwrap();
        let key_path = server_certificate.write(dir.path(), "db").unwrap().key.unwrap();
        std::fs::write(dir.path().join("password"), API_KEY).unwrap();
        let runs_as_root = key_path.metadata().unwrap().uid() == 0;
        // Stay below the ephemeral range, where an outgoing connection could take the port during a restart.
        let (port, _port_lock) = (20_000..32_000)
            .filter_map(|port| Some((port, UdpSocket::bind(("127.0.0.1", port)).ok()?)))
            .find(|(port, _)| TcpListener::bind(("127.0.0.1", *port)).is_ok())
            .unwrap();
        let database = Self {
            dir,
            bin_dir,
            runs_as_root,
            port,
            _port_lock,
            ca_certificate: authority.certificate_and_key().certificate_pem,
        };
        if runs_as_root {
            for file in ["", "db.crt", "db.key", "password"] {
                chown(database.dir.path().join(file), Some(NOBODY_UID), Some(NOBODY_UID)).unwrap();
            }
        }
        database.run_program(
            "initdb",
            "-D data -U sink -A scram-sha-256 --pwfile password -E UTF8 --no-locale --no-sync",
        );
        database.start_server(true);
        Some(database)
    }

    fn command(&self, program: &str, args: &str) -> Command {
        let mut command = Command::new(self.bin_dir.join(program));
        command.args(args.split(' ')).current_dir(self.dir.path()).env_clear().stdin(Stdio::null());
        if self.runs_as_root {
            command.uid(NOBODY_UID).gid(NOBODY_UID);
        }
        command
    }

    fn run_program(&self, program: &str, args: &str) {
        let output = self.command(program, args).output().unwrap();
        let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        assert!(
            output.status.success(),
            "{program} {args}: {}{log}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    pub fn start_server(&self, ssl: bool) {
        let settings = format!(
            "listen_addresses = '127.0.0.1'\nport = {}\nunix_socket_directories = ''\nfsync = off\nshared_buffers = 16MB\n\
             ssl = {ssl}\nssl_cert_file = '../db.crt'\nssl_key_file = '../db.key'\n",
            self.port
        );
        std::fs::write(self.dir.path().join("data/postgresql.conf"), settings).unwrap();
        self.run_program("pg_ctl", "start -w -D data -l log");
    }

    /// Stops the server immediately, like a crash.
    pub fn kill_server(&self) {
        self.run_program("pg_ctl", "stop -w -D data -m immediate");
    }

    /// Runs `sql` and returns the rows separated by `;`, with columns separated by `|`.
    pub async fn query(&self, sql: &str) -> String {
        let tcp_stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let mut settings = tokio_postgres::Config::new();
        settings.user("sink").password(API_KEY).dbname("postgres").options("-c search_path=meridian");
        let (client, connection) = settings.connect_raw(tcp_stream, NoTls).await.unwrap();
        tokio::spawn(connection);
        let format_row = |message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|index| row.get(index).unwrap_or("")).collect::<Vec<_>>().join("|"))
            }
            _ => None,
        };
        client
            .simple_query(sql)
            .await
            .unwrap()
            .into_iter()
            .filter_map(format_row)
            .collect::<Vec<_>>()
            .join(";")
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        let _ = self.command("pg_ctl", "stop -w -D data -m immediate").output();
    }
}
