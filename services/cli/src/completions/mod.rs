//! Shell completion. The shell script calls this binary on every Tab press, so it can also complete the names of
//! streams, regions and nodes.

mod candidates;

use clap::{Arg, Command};
use clap_complete::engine::ArgValueCandidates;
use clap_complete::env::{CompleteEnv, EnvCompleter, Fish, Zsh};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;

use self::candidates::{
    budget_candidates, context_candidates, group_candidates, invoice_candidates, node_candidates,
    organisation_candidates, permission_candidates, principal_candidates, queue_candidates,
    rate_card_candidates, region_candidates, role_candidates, stream_candidates, subject_candidates,
    tenant_candidates,
};

const PROGRAM_NAME: &str = "meridian";
/// Environment variable that the completion script sets to the name of the shell.
const COMPLETION_SHELL_ENV_VAR: &str = "MERIDIAN_COMPLETE";

/// The bash completion script, used instead of clap's. Bash splits words at `:` and `=`, so `http://a:1` arrives in
/// five pieces and a candidate replaces only the last. This script rejoins the pieces, and strips the preceding ones
/// from each candidate.
const BASH_SCRIPT: &str = r#"_meridian() {
    local rest=${COMP_LINE:0:COMP_POINT} words=() last=-1 piece gap i
    for ((i = 0; i <= COMP_CWORD; i++)); do
        gap=${rest%%[![:space:]]*}
        rest=${rest#"$gap"}
        piece=${COMP_WORDS[i]}
        # The cursor may stand within it.
        [[ $rest == "$piece"* ]] || piece=$rest
        rest=${rest#"$piece"}
        if [[ $last -lt 0 || -n $gap ]]; then
            words[++last]=$piece
        else
            words[last]+=$piece
        fi
    done
    words[last]=${words[last]#[\'\"]}
    local IFS=$'\013' head=${words[last]%"$2"}
    COMPREPLY=($(
        MERIDIAN_COMPLETE=bash _CLAP_IFS="$IFS" _CLAP_COMPLETE_INDEX="$last" meridian -- "${words[@]}" 2> /dev/null
    )) || COMPREPLY=()
    COMPREPLY=("${COMPREPLY[@]#"$head"}")
    if [[ ${#COMPREPLY[@]} -eq 1 && ${COMPREPLY[0]} == *[=/:] ]]; then
        compopt -o nospace 2> /dev/null
    fi
}
complete -o bashdefault -o nosort -F _meridian meridian 2> /dev/null || complete -o bashdefault -F _meridian meridian
"#;

/// Appended to the zsh script to run the completer immediately. Zsh autoloads `_meridian` on the first Tab press and
/// expects candidates from that same call.
const ZSH_SCRIPT_SUFFIX: &str = "
[[ $funcstack[1] != _meridian ]] || _clap_dynamic_completer_meridian \"$@\"
";

/// Arguments for `meridian completions`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Shell to generate the script for.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the completion script for the selected shell.
pub fn run(args: &Args) -> CommandOutcome {
    let shell: &dyn EnvCompleter = match args.shell {
        Shell::Bash => {
            output::print_text(BASH_SCRIPT)?;
            return Ok(CommandExitCode::Ok);
        }
        Shell::Zsh => &Zsh,
        Shell::Fish => &Fish,
    };
    let mut script = Vec::new();
    shell
        .write_registration(COMPLETION_SHELL_ENV_VAR, PROGRAM_NAME, PROGRAM_NAME, PROGRAM_NAME, &mut script)
        .map_err(|error| CommandFailure::bad_input(format!("cannot write the script: {error}")))?;
    if matches!(args.shell, Shell::Zsh) {
        script.extend_from_slice(ZSH_SCRIPT_SUFFIX.as_bytes());
    }
    output::print_text(&String::from_utf8_lossy(&script))?;
    Ok(CommandExitCode::Ok)
}

/// Prints the candidates and exits if the completion script started this process.
pub fn complete_if_requested(command: fn() -> Command) {
    CompleteEnv::with_factory(|| with_completion_candidates(command()))
        .var(COMPLETION_SHELL_ENV_VAR)
        .complete();
}

/// Adds tab completion to each argument according to its value name, such as `STREAM` or `REGION`.
fn with_completion_candidates(command: Command) -> Command {
    // The last positional argument of `create` and `add` is a new name, so it has no candidates.
    let is_create = ["create", "add"].contains(&command.get_name());
    let new_name_arg = command.get_positionals().last().filter(|_| is_create).map(|arg| arg.get_id().clone());
    let attach_candidates = |arg: Arg| {
        let value_name = arg.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
        let value_name = value_name.unwrap_or_else(|| arg.get_id().as_str().to_uppercase());
        match value_name.as_str() {
            "PRINCIPAL" => arg.add(ArgValueCandidates::new(principal_candidates)),
            "ROLE" => arg.add(ArgValueCandidates::new(role_candidates)),
            "PERMISSION" => arg.add(ArgValueCandidates::new(permission_candidates)),
            _ if new_name_arg.as_ref() == Some(arg.get_id()) => arg,
            "STREAM" => arg.add(ArgValueCandidates::new(stream_candidates)),
            "SUBJECT" => arg.add(ArgValueCandidates::new(subject_candidates)),
            "GROUP" => arg.add(ArgValueCandidates::new(group_candidates)),
            "QUEUE" => arg.add(ArgValueCandidates::new(queue_candidates)),
            "REGION" => arg.add(ArgValueCandidates::new(region_candidates)),
            "NODE" => arg.add(ArgValueCandidates::new(node_candidates)),
            "CONTEXT" => arg.add(ArgValueCandidates::new(context_candidates)),
            "TENANT" => arg.add(ArgValueCandidates::new(tenant_candidates)),
            "ORGANISATION" => arg.add(ArgValueCandidates::new(organisation_candidates)),
            "BUDGET" => arg.add(ArgValueCandidates::new(budget_candidates)),
            "CARD" => arg.add(ArgValueCandidates::new(rate_card_candidates)),
            "INVOICE" => arg.add(ArgValueCandidates::new(invoice_candidates)),
            _ => arg,
        }
    };
    command.mut_args(attach_candidates).mut_subcommands(with_completion_candidates)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn attaches_candidates_to_existing_resource_arguments() {
        let mut root = with_completion_candidates(Cli::command());
        root.build();
        let has_candidates = |path: &str, id: &str| {
            let find_subcommand =
                |command: &Command, name: &str| command.find_subcommand(name).unwrap().clone();
            let command = path.split(' ').fold(root.clone(), |command, name| find_subcommand(&command, name));
            let arg = command.get_arguments().find(|arg| arg.get_id() == id).unwrap();
            arg.get::<ArgValueCandidates>().is_some()
        };
        for (path, id) in [
            ("consume", "stream"),
            ("consume", "region"),
            ("consume", "group"),
            ("group create", "stream"),
            ("group reset", "group"),
            ("queue redrive", "group"),
            ("stream delete", "stream"),
            ("stream recover", "into"),
            ("node drain", "node"),
            ("node add", "replaces"),
            ("shard move", "from"),
            ("region restore", "lost"),
            ("region restore", "region"),
            ("grant create", "principal"),
            ("grant create", "role"),
            ("auth can", "permission"),
            ("context use", "name"),
            ("stream list", "context"),
            ("organisation create", "rate_card"),
            ("organisation update", "organisation"),
            ("quota set", "tenant"),
            ("budget delete", "budget"),
            ("rate-card show", "card"),
            ("invoice replay", "invoice"),
        ] {
            assert!(has_candidates(path, id), "{path} {id}");
        }
        for (path, id) in [
            ("stream create", "stream"),
            ("group create", "group"),
            ("queue create", "group"),
            ("node add", "node"),
            ("organisation create", "organisation"),
            ("context create", "name"),
            ("consume", "from"),
        ] {
            assert!(!has_candidates(path, id), "{path} {id}");
        }
    }
}
