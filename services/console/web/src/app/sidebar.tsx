// The sidebar: navigation, the tenant switcher and the current user.

import { Link, useSearch } from '@tanstack/react-router';
import {
  BookOpen,
  ChevronDown,
  ChevronRight,
  CreditCard,
  ExternalLink,
  Globe,
  LockKeyhole,
  type LucideIcon,
} from 'lucide-react';
import type { ReactNode } from 'react';
import { useRpcQuery } from '../api/calls';
import { useHasPermission } from '../api/permissions';
import { isUnreachable } from '../cluster/data-at-risk';
import { countDownNodes } from '../cluster/node-state';
import { useTopology } from '../cluster/use-topology';
import { ClusterService, type Region, RegionState, type WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { useTenant } from '../streams/tenants';
import { Icon } from '../ui/icon';
import type { Tone } from '../ui/status-badge';
import { Brand } from './brand';
import { MANUAL_URL } from './manual';
import type { PageEntry, Section } from './pages';
import styles from './shell.module.css';
import { TenantSelect } from './tenant-select';
import { ThemeSwitch } from './theme-switch';
import { useAllowedPages, useCurrentPage } from './use-pages';
import { UserMenu } from './user-menu';

const HEALTH_POLL_INTERVAL_MS = 5000;

interface SidebarProps {
  onLogout: () => void;
  /** Closes the drawer. Unset for the docked sidebar. */
  onClose?: () => void;
}

export function Sidebar({ onLogout, onClose }: SidebarProps) {
  const tenant = useTenant();
  const pages = useAllowedPages(tenant);
  const current = useCurrentPage();
  const isOtherNode = useSearch({ strict: false }).id !== undefined;
  const links = (name: Section) =>
    pages
      .filter(({ section }) => section === name)
      .map((page) => (
        <PageLink key={page.path} page={page} tenant={tenant} isCurrent={page === current && !isOtherNode} />
      ));
  return (
    <div className={styles.sidebar}>
      <div className={styles.top}>
        <Brand />
        {onClose !== undefined && (
          <button type="button" className="plain" aria-label="Close" onClick={onClose}>
            <Icon name="close" />
          </button>
        )}
      </div>
      <TenantSelect />
      {/* biome-ignore lint/a11y/useKeyWithClickEvents: Enter on a link also fires a click */}
      <nav
        aria-label="Main navigation"
        onClick={({ target }) => (target as Element).closest('a:not([data-submenu])') && onClose?.()}
      >
        {links('Overview')}
        <p className={styles.heading}>Data</p>
        {links('Data')}
        {links('Cluster').length > 0 && (
          <>
            <p className={styles.heading}>Cluster</p>
            <RegionLinks />
            {links('Cluster')}
          </>
        )}
        <p className={styles.heading}>Administration</p>
        <Submenu name="Billing" to="/billing" icon={CreditCard} isOpen={current?.section === 'Billing'}>
          {links('Billing')}
        </Submenu>
        <Submenu name="Access" to="/access" icon={LockKeyhole} isOpen={current?.section === 'Access'}>
          {links('Access')}
        </Submenu>
        <p className={styles.heading}>Help</p>
        <a href={MANUAL_URL} target="_blank" rel="noreferrer" className={styles.item}>
          <BookOpen className="icon" />
          Manual
          <ExternalLink className="icon to-end" />
        </a>
      </nav>
      <div className={styles.footer}>
        <UserMenu onLogout={onLogout} />
        <ThemeSwitch />
      </div>
    </div>
  );
}

interface PageLinkProps {
  page: PageEntry;
  tenant: string | undefined;
  isCurrent: boolean;
}

function PageLink({ page: { path, section, label, icon: Glyph }, tenant, isCurrent }: PageLinkProps) {
  return (
    <Link
      to={path}
      search={section === 'Data' ? { tenant } : {}}
      className={styles.item}
      activeOptions={{ exact: true }}
      aria-current={isCurrent ? 'page' : undefined}
    >
      <Glyph className="icon" />
      {label}
    </Link>
  );
}

interface SubmenuProps {
  name: Section;
  to: string;
  icon: LucideIcon;
  isOpen: boolean;
  children: ReactNode;
}

/** A link to a section, which lists the section's pages while one of them is open. */
function Submenu({ name, to, icon: Glyph, isOpen, children }: SubmenuProps) {
  const Chevron = isOpen ? ChevronDown : ChevronRight;
  const content = (
    <>
      <Glyph className="icon" />
      {name}
      <Chevron className="icon to-end" />
    </>
  );
  if (!isOpen) {
    return (
      <Link to={to} className={styles.item} data-submenu>
        {content}
      </Link>
    );
  }
  return (
    <>
      <p className={styles.item}>{content}</p>
      <nav aria-label={`${name} pages`} className={styles.submenu}>
        {children}
      </nav>
    </>
  );
}

function RegionLinks() {
  const regions = useTopology().data?.regions ?? [];
  // Unlike `useOverview`, this requests no history.
  const { data, apiError } = useRpcQuery(
    ClusterService.method.getWorld,
    {},
    { enabled: useHasPermission('view'), refetchIntervalMs: HEALTH_POLL_INTERVAL_MS },
  );
  const statuses = apiError === undefined ? data?.regions : undefined;
  return regions.map((region) => {
    const { name } = region;
    const [tone, text] = healthOf(
      region,
      statuses?.find((status) => status.name === name),
    );
    return (
      <Link
        key={name}
        to="/regions/$region"
        params={{ region: name }}
        className={styles.item}
        title={`${name}: ${text}`}
      >
        <Globe className="icon" />
        <span className="truncate">{name}</span>
        <span className={`state to-end tone-${tone}`}>
          <Icon name={tone} />
        </span>
      </Link>
    );
  });
}

function healthOf({ state }: Region, status: WorldRegion | undefined): [Tone, string] {
  if (state === RegionState.JOINING) return ['busy', 'joining'];
  if (status === undefined) return ['unknown', 'status unknown'];
  if (isUnreachable(status)) return ['bad', 'unreachable'];
  return countDownNodes(status.nodes) > 0 ? ['bad', 'degraded'] : ['good', 'healthy'];
}
