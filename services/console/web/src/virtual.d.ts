declare module 'virtual:reasons' {
  /** The suggested remedy for each error reason. */
  export const REMEDIES: Readonly<Record<string, string>>;
}
