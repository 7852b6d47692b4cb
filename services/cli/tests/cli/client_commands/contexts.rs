//! Tests that the `context` commands select the same context as all other commands.

use std::process::Output;

use tempfile::TempDir;

use super::{exit_code, meridian_command, stderr, stdout};

#[test]
fn list_and_show_follow_effective_context() {
    let home = TempDir::new().unwrap();
    let run = |line: &str, env_var: Option<(&str, &str)>| -> Output {
        let args: Vec<&str> = line.split(' ').collect();
        let output =
            meridian_command(&args).env("XDG_CONFIG_HOME", home.path()).envs(env_var).output().unwrap();
        assert_eq!(exit_code(&output), 0, "{line}: {}", stderr(&output));
        output
    };
    for name in ["prod", "lab"] {
        run(&format!("context create {name} --endpoint https://{name}.example:7401"), None);
    }
    assert!(stdout(&run("context list", None)).contains("* prod"));
    assert!(stdout(&run("context show", None)).contains("https://prod.example:7401"));
    let lab_context_env = Some(("MERIDIAN_CONTEXT", "lab"));
    let list_output = run("context list", lab_context_env);
    assert!(
        stdout(&list_output).contains("* lab") && stderr(&list_output).contains("MERIDIAN_CONTEXT"),
        "{}",
        stdout(&list_output)
    );
    assert!(stdout(&run("context show", lab_context_env)).contains("https://lab.example:7401"));
    assert!(!stdout(&run("context list", Some(("MERIDIAN_ENDPOINT", "a:1")))).contains('*'));
}
