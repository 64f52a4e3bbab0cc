-- Replaces the procedures of the Tenure guards by those of version 2. The tables keep their rows.
--
-- Run it with `tenure guard sql mysql --replace-procedures | mysql DATABASE`, while no program
-- writes. MySQL cannot replace a procedure in one step, so a call fails while it is missing. Grants
-- on single procedures end with them: give those again.

-- Stop with an error if the installed procedures are newer. Only a procedure could use `signal`.
select if(max(cast(substring_index(routine_comment, ' ', -1) as unsigned)) > 2,
    'do `the installed Tenure guards are newer, so they stay`', 'do 0')
  into @tenure_check from information_schema.routines
  where routine_schema = database() and routine_comment like 'Tenure guards, version %';
prepare tenure_check from @tenure_check;
deallocate prepare tenure_check;

