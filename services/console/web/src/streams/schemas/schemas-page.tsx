import { getRouteApi, Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useRpcQuery } from '../../api/calls';
import { usePages } from '../../api/pages';
import {
  SchemaCompatibility,
  SchemaCompatibilityPolicy,
  SchemaService,
  type SchemaVersion,
} from '../../gen/meridian/v1/schemas_pb';
import { ChoiceField } from '../../ui/choice-field';
import { CommandLine } from '../../ui/command-line';
import { CopyButton } from '../../ui/copy-button';
import { type Column, DataTable } from '../../ui/data-table';
import { EmptyState, Panel } from '../../ui/page';
import { StaleDataNotice } from '../../ui/stale-data-notice';
import { StatusBadge } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible } from '../events/text';
import { StreamFrame } from '../stream-frame';
import { useTenantArgs } from '../tenants';
import { ANY_SUBJECT, type EventPart, subjectOf } from './contract';
import { formatName } from './schema-text';
import { SchemaView } from './schema-view';
import { useContract } from './use-contract';

const route = getRouteApi('/streams/$tenant/$stream/schemas');
const PART_CHOICES = [
  ['value', 'Values'],
  ['key', 'Keys'],
] as const;

/** Shows the versions of a stream's key and value schemas, and the changes between them. */
export function SchemasPage() {
  const source = route.useParams();
  const { do: action, part = 'value' } = route.useSearch();
  const navigate = route.useNavigate();
  const query = useContract(source);
  const contract = query.data?.contract;
  const subject = contract && subjectOf(contract, source.stream, part);
  return (
    <StreamFrame
      source={source}
      action={action}
      onAction={(to) => void navigate({ search: (before) => ({ ...before, do: to }) })}
    >
      {() => (
        <>
          <div className="row">
            <ChoiceField<EventPart>
              label="Schemas of"
              value={part}
              choices={PART_CHOICES}
              onChange={(to) => void navigate({ search: { part: to } })}
            />
          </div>
          <StaleDataNotice query={query} />
          {subject === ANY_SUBJECT ? (
            <EmptyState>
              This stream's {part}s may use any subject. To list the subjects, run{' '}
              <code>meridian schema list</code>.
            </EmptyState>
          ) : (
            subject !== undefined && (
              <History key={`${source.tenant}/${subject}`} source={source} subject={subject} part={part} />
            )
          )}
        </>
      )}
    </StreamFrame>
  );
}

function History({ source, subject, part }: { source: StreamRef; subject: string; part: EventPart }) {
  const { tenant, stream } = source;
  const { version } = route.useSearch();
  const tenantArgs = useTenantArgs(tenant);
  const { rows, isLoading, at, apiError } = usePages(
    SchemaService.method.listSchemaVersions,
    (pageToken) => ({ tenant, subject, includeDeleted: true, omitText: true, pageToken }),
    ({ versions, nextPageToken }) => ({ rows: versions, next: nextPageToken }),
    { all: true, refetchIntervalMs: 10_000 },
  );
  const versions = useMemo(() => rows.toReversed(), [rows]);
  const columns = useMemo(() => buildColumns({ tenant, stream }, part), [tenant, stream, part]);
  const settings = useRpcQuery(SchemaService.method.getSchemaSettings, { tenant, subject }).data?.effective;
  const selected =
    versions.find((row) => row.version === version) ??
    versions.find(({ deleted }) => !deleted) ??
    versions[0];
  return (
    <>
      <Panel
        title={`Subject ${escapeInvisible(subject)}`}
        headerExtra={
          settings && (
            <span className="muted">
              Compatibility: {SchemaCompatibility[settings.compatibility]}
              {settings.compatibilityPolicy === SchemaCompatibilityPolicy.LENIENT &&
                ' (lenient for JSON Schema)'}
            </span>
          )
        }
      >
        <StaleDataNotice query={{ data: isLoading ? undefined : rows, at, apiError }} />
        {versions.length > 0 && (
          <DataTable
            label="Versions"
            columns={columns}
            rows={versions}
            rowKey={(row) => String(row.version)}
          />
        )}
        {versions.length === 0 && !isLoading && (
          <>
            <EmptyState>This subject has no schemas. To register one, run:</EmptyState>
            <CommandLine words={['schema', 'register', subject, 'FILE', ...tenantArgs]} />
          </>
        )}
      </Panel>
      {selected !== undefined && (
        <VersionPanel tenant={tenant} subject={subject} version={selected.version} versions={versions} />
      )}
    </>
  );
}

function buildColumns(source: StreamRef, part: EventPart): Column<SchemaVersion>[] {
  return [
    {
      id: 'version',
      header: 'Version',
      cell: ({ version, deleted }) => (
        <span className="row">
          <Link
            to="/streams/$tenant/$stream/schemas"
            params={source}
            search={{ part, version }}
            resetScroll={false}
          >
            Version {version}
          </Link>
          {deleted && <StatusBadge tone="quiet">deleted</StatusBadge>}
        </span>
      ),
    },
    { id: 'id', header: 'Schema ID', numeric: true, cell: ({ id }) => id },
    { id: 'format', header: 'Format', cell: ({ schema }) => formatName(schema?.format) },
    {
      id: 'registered',
      header: 'Registered',
      cell: ({ registeredAtMs }) => registeredAtMs > 0n && <Time at={registeredAtMs} />,
    },
  ];
}

interface VersionPanelProps {
  tenant: string;
  subject: string;
  version: number;
  /** All versions of the subject, newest first. */
  versions: readonly SchemaVersion[];
}

function VersionPanel({ tenant, subject, version, versions }: VersionPanelProps) {
  const { base: requested } = route.useSearch();
  const navigate = route.useNavigate();
  const numbers = versions.map((row) => row.version);
  const base =
    numbers.find((other) => other === requested) ?? numbers.find((other) => other < version) ?? version;
  const query = useVersion(tenant, subject, version);
  const baseQuery = useVersion(tenant, subject, base);
  const schema = query.data?.version?.schema;
  const baseSchema = baseQuery.data?.version?.schema;
  const isDiff = base !== version;
  return (
    <Panel
      title={isDiff ? `Changes from version ${base} to version ${version}` : `Version ${version}`}
      headerExtra={schema && <CopyButton text={schema.text} label={`Copy version ${version}`} />}
    >
      {versions.length > 1 && (
        <div className="row">
          <ChoiceField
            label="Compare with"
            value={base}
            choices={numbers.map(
              (other) =>
                [other, other === version ? 'Nothing (show the schema)' : `Version ${other}`] as const,
            )}
            onChange={(to) =>
              void navigate({
                search: (before) => ({ ...before, version, base: to }),
                replace: true,
                resetScroll: false,
              })
            }
          />
        </div>
      )}
      <StaleDataNotice query={query.apiError === undefined ? baseQuery : query} />
      {schema !== undefined && baseSchema !== undefined ? (
        <SchemaView schema={schema} base={isDiff ? baseSchema : undefined} />
      ) : (
        (query.isLoading || baseQuery.isLoading) && <p role="status">Loading…</p>
      )}
    </Panel>
  );
}

function useVersion(tenant: string, subject: string, version: number) {
  return useRpcQuery(SchemaService.method.getSchemaVersion, {
    tenant,
    subject,
    version,
    includeDeleted: true,
  });
}
