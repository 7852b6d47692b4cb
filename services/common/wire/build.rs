//! Compiles `proto/meridian/v1` without protoc. Writes two descriptor sets: a complete one, and one of the client
//! services for reflection.

use std::path::PathBuf;

use prost::Message as _;

mod codegen;

/// The files with the services of the client listener, in the order of docs/reference/permissions.md.
const CLIENT_PROTOS: [&str; 15] = [
    "events.proto",
    "streams.proto",
    "groups.proto",
    "queues.proto",
    "backup.proto",
    "cluster.proto",
    "topology.proto",
    "links.proto",
    "tiering.proto",
    "access.proto",
    "billing.proto",
    "schemas.proto",
    "stats.proto",
    "search.proto",
    "dry_run.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Read the variable at run time: a target directory shared by several checkouts may contain a build script
    // compiled in another one.
    let proto_root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    let proto_dir = proto_root.join("meridian/v1");
    let mut proto_files: Vec<PathBuf> =
        std::fs::read_dir(&proto_dir)?.map(|entry| entry.map(|e| e.path())).collect::<Result<_, _>>()?;
    proto_files.retain(|path| path.extension().is_some_and(|e| e == "proto"));
    proto_files.sort();
    println!("cargo:rerun-if-changed={}", proto_dir.display());

    let descriptors = protox::compile(&proto_files, [&proto_root])?;
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut client_descriptors = protox::Compiler::new([&proto_root])?;
    client_descriptors
        .include_source_info(true)
        .include_imports(true)
        .open_files(CLIENT_PROTOS.map(|file| proto_dir.join(file)))?;
    std::fs::write(
        out_dir.join("client_descriptors.bin"),
        client_descriptors.file_descriptor_set().encode_to_vec(),
    )?;

    // Read the methods from the descriptor pool, because a `FileDescriptorSet` drops their custom options.
    let descriptor_pool = client_descriptors.descriptor_pool();
    let mut methods = Vec::new();
    for name in CLIENT_PROTOS {
        let file = descriptor_pool.get_file_by_name(&format!("meridian/v1/{name}")).ok_or(name)?;
        for service in file.services() {
            methods.extend(service.methods());
        }
    }
    std::fs::write(out_dir.join("call_tables.rs"), codegen::generate_call_tables(&methods))?;
    std::fs::write(out_dir.join("audit.rs"), codegen::generate_audit_functions(&methods)?)?;

    // Implements `Rpc` for the request of each unary method.
    let mut rpc_impls = Vec::new();
    for method in
        methods.iter().filter(|method| !method.is_client_streaming() && !method.is_server_streaming())
    {
        let (path, request, response) = (codegen::http_path(method), method.input(), method.output());
        rpc_impls.push(format!(
            "impl Rpc for v1::{} {{ const PATH: &'static str = {path:?}; type Response = v1::{}; }}",
            request.name(),
            response.name()
        ));
    }
    std::fs::write(out_dir.join("rpcs.rs"), rpc_impls.join("\n"))?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::BoundedCodec")
        .compile_fds(descriptors)?;
    let generated_file = out_dir.join("meridian.v1.rs");
    std::fs::write(&generated_file, erase_unary_message_types(&std::fs::read_to_string(&generated_file)?))?;
    Ok(())
}

/// Rewrites the unary methods of tonic's clients and servers to use `src/unary.rs`. tonic has no option for this.
fn erase_unary_message_types(code: &str) -> String {
    const CODEC: &str = "crate::BoundedCodec::default()";
    const CALLS: [(&str, &str); 2] = [
        ("grpc.unary(method, req)", "grpc.unary(crate::unary::UnaryHandler::new(method), req)"),
        (
            "self.inner.unary(req, path, codec).await",
            "crate::unary::decode_response(self.inner.unary(req.map(crate::unary::OutgoingMessage::new), path, codec).await?)",
        ),
    ];
    // Each method creates its codec, and then makes one call.
    let (preamble, methods) = code.split_once(CODEC).expect("tonic's output has changed: update CODEC");
    let methods = methods.split(CODEC).map(|method| {
        if !method.contains(".unary(") {
            return format!("{CODEC}{method}");
        }
        let call = CALLS.iter().find(|(call, _)| method.contains(call));
        let (call, replacement) = call.expect("tonic's output has changed: update CALLS");
        format!("crate::unary::UnaryCodec{}", method.replace(call, replacement))
    });
    std::iter::once(preamble.to_owned()).chain(methods).collect()
}
