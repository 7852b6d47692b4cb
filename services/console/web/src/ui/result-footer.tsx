interface ResultFooterProps {
  label: string;
  onClick: () => void;
  isPrimary?: boolean;
  hasInitialFocus?: boolean;
}

/** The single button at the end of a dialog that shows the result of an action. */
export function ResultFooter({
  label,
  onClick,
  isPrimary = true,
  hasInitialFocus = true,
}: ResultFooterProps) {
  return (
    <footer className="dialog-foot">
      <button
        type="button"
        className={isPrimary ? 'primary' : undefined}
        data-first={hasInitialFocus || undefined}
        onClick={onClick}
      >
        {label}
      </button>
    </footer>
  );
}
