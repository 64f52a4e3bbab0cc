//! `tenure context` stores the connection flags of clusters, and chooses one.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Subcommand;
use serde_json::Value;

use crate::common::print_deleted;
use crate::connection::{CommonArgs, Context, Contexts, FlagValue};
use crate::error::{CommandResult, Failure};
use crate::output::{print_table, show_all};

pub(crate) const CONTEXT_EXAMPLES: &str = "Examples:
  tenure context put production --endpoints 10.0.0.1:2379 --namespace billing
  tenure --context production login alice
  tenure context use production   from now on, for every command

The file is ~/.config/tenure/contexts.toml. Set TENURE_CONTEXTS to use another file.";

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List the contexts
    List,
    /// Show the flags of a context
    Get { name: String },
    /// Use a context in every command that does not name another one
    Use { name: String },
    /// Create or change a context, with the connection flags of this command
    ///
    /// An empty value removes a flag.
    #[command(visible_alias = "set")]
    Put { name: String },
    /// Delete a context with its login
    Delete { name: String },
}

/// Runs `tenure context`. The subcommands that change something report it only once it is written.
pub(crate) fn run(common: &CommonArgs, command: ContextCommand) -> CommandResult {
    let mut contexts = Contexts::read()?;
    match command {
        ContextCommand::List => return list_contexts(&contexts),
        ContextCommand::Get { name } => {
            let context = contexts.get(&name)?;
            let document = context.document(&name, contexts.is_current(&name));
            let rows = context.flags.iter().map(|(flag, value)| row![flag, value]);
            return crate::output::show_document(&name, document, || {
                print_table("FLAG, VALUE", rows)
            });
        }
        ContextCommand::Use { name } => {
            contexts.get(&name)?;
            contexts.current = Some(name.clone());
            contexts.write()?;
            out!("context `{name}` is now in use");
        }
        ContextCommand::Put { name } => {
            let context = contexts.all.entry(name.clone()).or_default();
            store_flags(context, &common.given)?;
            contexts.current.get_or_insert_with(|| name.clone());
            contexts.write()?;

            let used = if contexts.is_current(&name) { ", and is in use" } else { "" };
            out!("context `{name}` is in {}{used}", contexts.path.display());
        }
        ContextCommand::Delete { name } => {
            let existed = contexts.all.remove(&name).is_some();
            contexts.current.take_if(|current| *current == name);
            contexts.write()?;
            print_deleted(existed);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list_contexts(contexts: &Contexts) -> CommandResult {
    let documents: Vec<Value> = contexts
        .all
        .iter()
        .map(|(name, context)| context.document(name, contexts.is_current(name)))
        .collect();
    show_all("name", &documents, || {
        let yes = |yes: bool| if yes { "yes" } else { "" };
        let rows = contexts.all.iter().map(|(name, context)| {
            row![
                name,
                yes(contexts.is_current(name)),
                context.flag("endpoints"),
                context.flag("namespace"),
                context.flag("user"),
                yes(context.token.is_some())
            ]
        });
        print_table("NAME, IN USE, ENDPOINTS, NAMESPACE, USER, LOGGED IN", rows);
    })
}

/// Stores the command line's flags in a context, but not variables. An empty value removes a flag.
fn store_flags(context: &mut Context, given: &BTreeMap<String, FlagValue>) -> Result<(), Failure> {
    for (flag, setting) in given.iter().filter(|(_, setting)| setting.is_flag) {
        match setting.value.as_str() {
            "" => drop(context.flags.remove(flag)),
            "-" => return Err(Failure::usage("`-` cannot be stored in a context: name a file")),
            value => drop(context.flags.insert(flag.clone(), value.to_owned())),
        }

        // A login belongs to one user of one cluster.
        if flag == "endpoints" || flag == "user" {
            context.token = None;
        }
    }
    Ok(())
}
