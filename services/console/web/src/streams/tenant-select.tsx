import { useTenants } from './tenants';

/** A tenant selector. Renders nothing if there is only one tenant. */
export function TenantSelect({ tenant, onChange }: { tenant: string; onChange: (tenant: string) => void }) {
  const known = useTenants();
  const all = known.includes(tenant) ? known : [tenant, ...known];
  if (all.length < 2) return null;
  return (
    <select aria-label="Tenant" value={tenant} onChange={(event) => onChange(event.target.value)}>
      {all.map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  );
}
