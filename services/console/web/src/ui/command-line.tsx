import { useEndpointArgs } from '../api/endpoint-args';
import { formatCommand, pipedCommand } from '../text/command';
import { CopyButton } from './copy-button';

interface CommandLineProps {
  /** The arguments after `meridian`. */
  words: readonly string[];
  /** A line piped to the command. */
  input?: string | undefined;
}

/** Shows a CLI command with a copy button. */
export function CommandLine({ words: args, input }: CommandLineProps) {
  const all = [...args, ...useEndpointArgs()];
  const line = input === undefined ? formatCommand(all) : pipedCommand(input, all);
  return (
    <div className="command">
      <code>{line}</code>
      <CopyButton text={line} />
    </div>
  );
}
