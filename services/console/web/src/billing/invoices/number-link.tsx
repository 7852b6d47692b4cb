import { Link } from '@tanstack/react-router';

/** A link to an invoice or a credit note. */
export function NumberLink({ number }: { number: string }) {
  return (
    <Link to="/billing/invoices/$number" params={{ number }}>
      {number}
    </Link>
  );
}
