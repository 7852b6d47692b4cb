//! Embeds the console assets and the manual that Vite built. A file is stored gzipped if that makes it smaller.
//!
//! If the assets were not built, embeds a placeholder page that explains how to build them.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use xxhash_rust::xxh3::xxh3_128;

fn main() -> Result<(), Box<dyn Error>> {
    // Read the variable at run time rather than with `env!`, because a shared target directory may contain a build
    // script that another checkout compiled.
    let crate_dir = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    let (web, dist) = (crate_dir.join("web"), crate_dir.join("web/dist"));
    // Cargo reruns the script on every build if a watched path is missing, so watch the nearest directory that exists.
    let watched_dir =
        [&dist, &web, &crate_dir].into_iter().find(|assets_dir| assets_dir.is_dir()).unwrap_or(&crate_dir);
    println!("cargo:rerun-if-changed={}", watched_dir.display());

    let assets_dir = if dist.join("index.html").is_file() { dist } else { crate_dir.join("without") };
    let mut files = Vec::new();
    collect_files(&assets_dir, &mut files)?;
    files.sort();
    let mut table_code = "&[\n".to_owned();
    for (index, file) in files.iter().enumerate() {
        let bytes = fs::read(file)?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&bytes)?;
        let gzip_bytes = encoder.finish()?;
        let is_gzipped = gzip_bytes.len() < bytes.len();
        fs::write(out_dir.join(index.to_string()), if is_gzipped { &gzip_bytes } else { &bytes })?;
        let name = file.strip_prefix(&assets_dir)?.to_str().ok_or("a file's name is not UTF-8")?;
        let (path, hash) = (format!("/{name}"), format!("{:032x}", xxh3_128(&bytes)));
        let content_code = format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{index}\"))");
        writeln!(
            table_code,
            "EmbeddedAsset {{ path: {path:?}, content_hash: {hash:?}, content: {content_code}, is_gzipped: {is_gzipped} }},"
        )?;
    }
    fs::write(out_dir.join("files.rs"), table_code + "]")?;
    Ok(())
}

fn collect_files(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect_files(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}
