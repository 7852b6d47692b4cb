import { enumParam } from '../text/search-params';
import { setTheme, useTheme } from './theme';

export function ThemeSwitch() {
  const theme = useTheme();
  return (
    <select
      className="small"
      aria-label="Theme"
      value={theme}
      onChange={(event) => setTheme(enumParam(event.target.value, ['light', 'dark']) ?? 'system')}
    >
      <option value="system">System theme</option>
      <option value="light">Light theme</option>
      <option value="dark">Dark theme</option>
    </select>
  );
}
